"""Read Kafka topics as sources, and write to them as sinks.

Interface: `connection.KafkaTopic`, `source.KafkaTopicSource`, `shared_topic.SharedTopic` and `sink.KafkaSink`.
"""
