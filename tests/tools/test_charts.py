"""The data that a report passes to the browser for a chart."""

import json
import re
from html import unescape

from trilith.tools.report.charts import LineChart, Series, line_chart


def test_an_empty_series_does_not_take_the_values_of_the_next():
    series = (Series("empty", [], [], 0), Series("measured", [1, 2], [3, 4], 1))
    html = line_chart(LineChart("chart", "x", "y", series))

    spec = json.loads(unescape(re.search(r'data-chart="([^"]*)"', html)[1]))
    assert [line["name"] for line in spec["series"]] == ["measured"]
    assert spec["data"] == [[[1, 2], [3, 4]]]
