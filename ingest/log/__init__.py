"""The embedded log: streams of records as folders of segments, with one writer and many readers each."""
