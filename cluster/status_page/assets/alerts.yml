# Prometheus alert rules for a Trilith job. Load them with `rule_files: [alerts.yml]`. They expect a scrape job named
# trilith with an interval of at most 15 s. An idle stream never triggers them.
groups:
  - name: trilith
    rules:
      # Problems of level "bad" on the status page. Only root causes fire, not their effects.
      - alert: TrilithUsersOrDataSuffer
        expr: max by (instance, kind) (trilith_job_problem{level="bad", cause="yes"}) > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Job at {{ $labels.instance }}: {{ $labels.kind }}"
          description: "See the status page for details and advice: http://{{ $labels.instance }}"
      - alert: TrilithNeedsALook
        expr: max by (instance, kind) (trilith_job_problem{level="warning", cause="yes"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Job at {{ $labels.instance }}: {{ $labels.kind }}"
          description: "See the status page for details and advice: http://{{ $labels.instance }}"
      # The coordinator exports the metrics. On a cluster it is replaced within a minute, while training and serving continue.
      - alert: TrilithCoordinatorAway
        expr: up{job="trilith"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The job at {{ $labels.instance }} does not respond"
          description: "On a cluster, a new coordinator should have taken over by now; check ray status. A single-process job has exited; restart it."
