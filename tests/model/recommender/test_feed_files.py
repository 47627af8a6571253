"""A feed that reads files, which may lack its label."""

import pytest

import trilith

pytestmark = pytest.mark.system

EVENTS = "user,item\nada,1\nbo,2\n"


def job_of(folder, *texts):
    for number, text in enumerate(texts):
        (folder / f"{number}.csv").write_text(text)
    return {
        "job": "shop",
        "source": {"format": "csv", "path": str(folder / "*.csv")},
        "event_time": {"records_per_s": 1},
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
        "model": {"kind": "recommender", "user": "user", "item": "item"},
        "label": {"column": "click"},
        "admin": "off",
        "status_page": "off",
    }


def test_the_label_is_read_although_the_first_and_last_files_lack_it(tmp_path):
    job = trilith.Job(
        job_of(tmp_path, EVENTS, "user,item,click\ncy,1,0\ncy,2,1\n", "user,item\ndi,3\n")
    )
    job.train()
    assert {*job.model.recommend("cy").items} == {"1", "3"}


def test_a_record_with_a_position_is_quarantined_if_its_file_has_no_label(tmp_path):
    job = job_of(tmp_path, EVENTS + "cy,3\n" * 200, "user,item,clicked,position\ncy,1,0,0\n")
    found = trilith.Job(job).train()
    assert found.quarantined == {"label 'click' is missing, but the record has a position": 1}


def test_na_is_no_label_and_no_position(tmp_path):
    text = "user,item,click,position\n,1,NA,NA\nada,2,NA,NA\nada,1,0,0\n"
    found = trilith.Job(job_of(tmp_path, text)).train()
    assert (found.examples, found.catalog_updates, found.quarantined) == (2, 1, {})
