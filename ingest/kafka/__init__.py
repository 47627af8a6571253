"""Topics of a Kafka broker: consuming them as a source, and producing to them as a sink."""
