"""Compare online training with periodic retraining on a job's own log (docs/design/library.md#tools).

Interface: `run.backtest_plan`, `run.run_backtest`, `schedule.ScheduleError`, `findings` and `page`.
"""
