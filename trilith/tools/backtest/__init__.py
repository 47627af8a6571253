"""Compare online training with periodic retraining on a job's own log (ADR 0099).

Interface: `run.backtest_plan`, `run.run_backtest`, `schedule.ScheduleError`, `findings` and `page`.
"""
