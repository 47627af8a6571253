"""Sources: replayable streams of events with offsets, read from files or generated."""
