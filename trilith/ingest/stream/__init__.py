"""The chunks of events that every source yields, and their event times.

Interface: `source.Source`, `events.EventChunk`, `closing`, `joiner_marks`, `event_times`, `clock_errors` and `prefetch.Prefetcher`.
"""
