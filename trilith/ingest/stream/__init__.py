"""The chunks of events that every source yields, and their event times.

Interface: `events.Source`, `events.EventChunk`, `event_times`, `clock_errors` and `prefetch.Prefetcher`.
"""
