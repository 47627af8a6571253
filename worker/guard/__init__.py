"""The guard, which checks each window of event time and keeps weights trained on bad data out of serving.

Interface: `guard.Guard`, `observer.StreamObserver`, `windows.GuardWindows`, `settings.GuardSection` and
`window_metrics.label_prefix`.
"""
