"""The events service, which appends records from other processes to the embedded event log.

Interface: `client.EventsClient`, `server.EventsServer`, `served_log.ServedLogSource` and `settings`.
"""
