"""Render self-contained HTML reports with metrics and charts.

Interface: `page`, `run`, `run_page`, `run_plots`, `charts` and `intervals`.
"""
