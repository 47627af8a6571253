"""Operate a running job through the admin service, or a checkpoint store without its job.

Interface: `client.AdminClient`, `server.AdminServer`, `job_target.JobTarget`, `start_notice.StartNotice`,
`presence.Presence`, `loop_client.LoopClient`, `offline` and `errors`.
"""
