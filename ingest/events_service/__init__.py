"""The events service: appends records that other processes send to the streams of an embedded log."""
