"""Progressive validation, which scores each prediction before the model trains on its example.

Interface: `progressive.ProgressiveMetrics`, `summary.MetricSummary`, `spec.MetricsSpec`, `heads`,
`retrieval` and `sums`. `progress`, `verdict`, `assessment`, `diagnosis` and `quality_report` describe a run.
"""
