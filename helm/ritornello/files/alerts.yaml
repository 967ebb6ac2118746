# Alerts for Prometheus. The template replaces SELECTOR with the release's labels, REPLICAS with its
# number of nodes, and BACKUP with the labels of its CronJob. The value `monitoring.thresholds`
# replaces the number at the end of an expression.
groups:
  - name: ritornello
    rules:
      # All clients are affected, or soon will be.
      - alert: RitornelloDown
        expr: absent(up{SELECTOR} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No Ritornello node responds.
          description: Check the pods and their logs. No acknowledged change is lost as long as the volumes exist.
          runbook: docs/operations.md#exit-statuses
      - alert: RitornelloNoLeader
        expr: sum(ritornello_is_leader{SELECTOR}) != 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Ritornello has {{ $value }} leaders instead of one."
          description: Without a leader, all operations are refused. Check whether a majority of the nodes runs, and whether they are connected (ritornello_peer_connected).
          runbook: docs/operations.md#if-nodes-do-not-find-each-other
      - alert: RitornelloOtherCluster
        expr: max(ritornello_warnings{SELECTOR,code="other_cluster"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Another cluster is at the address of a member, and may do the same work.
          description: If it was recovered to replace this cluster, stop this cluster's nodes and workers. After a drill, remove the member.
          runbook: docs/standby.md#when-the-old-region-returns
      - alert: RitornelloDiskFull
        expr: ritornello_spare_segment_error{SELECTOR} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.pod }} cannot create a new journal file."
          description: Its disk is full or fails. The cluster may soon refuse new data. Enlarge the volume.
          runbook: docs/operations.md#full-disks
      - alert: RitornelloDiskStalled
        expr: ritornello_journal_stalled_seconds{SELECTOR} > 5
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.pod }} has not responded for {{ $value | humanizeDuration }}."
          description: After 30 seconds, the pod is restarted.
          runbook: docs/operations.md#health-checks
      - alert: RitornelloStateFull
        expr: ritornello_state_bytes{SELECTOR} / ritornello_state_limit_bytes{SELECTOR} > 0.8
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The state has reached {{ $value | humanizePercentage }} of its limit."
          description: At the limit, new sessions are refused. Remove sessions, or give the nodes more memory.
          runbook: docs/operations.md#sizing

      # The cluster works, but one more failure could stop it.
      - alert: RitornelloNodeMissing
        expr: count(up{SELECTOR} == 1) < REPLICAS
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Only {{ $value }} of REPLICAS Ritornello nodes respond."
          description: Check the pods that are not ready, and their logs.
          runbook: docs/operations.md#a-disk-or-a-machine-is-lost
      - alert: RitornelloNodeNotReady
        expr: ritornello_ready{SELECTOR} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.pod }} runs, but is not ready."
          description: Its /readyz tells which check fails.
          runbook: docs/operations.md#health-checks
      - alert: RitornelloMemberBehind
        expr: ritornello_peer_lag_entries{SELECTOR} > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} is {{ $value }} entries behind the leader."
          description: It is down or disconnected, or its disk or network is too slow.
          runbook: docs/operations.md#warnings
      - alert: RitornelloStandbyBehind
        expr: ritornello_standby_lag_seconds{SELECTOR} > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The standby {{ $labels.peer }} is {{ $value | humanizeDuration }} behind."
          description: If all voters are lost now, so are the changes of that time. Check the standby, its disk and its network.
          runbook: docs/standby.md#watch-it
      - alert: RitornelloFilesNotInUse
        expr: ritornello_file_problem{SELECTOR} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.pod }} cannot use its changed {{ $labels.files }}."
          description: The previous ones stay in use until they expire. The log has the reason.
          runbook: docs/operations.md#warnings
      - alert: RitornelloClockWrong
        expr: abs(ritornello_clock_offset_seconds{SELECTOR}) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.pod }} is off by {{ $value | humanizeDuration }}."
          description: If most clocks are wrong, sessions become due too early or too late. Check NTP on its machine.
          runbook: docs/operations.md#warnings
      - alert: RitornelloBackupMissing
        expr: time() - max(kube_cronjob_status_last_successful_time{BACKUP} or kube_cronjob_created{BACKUP}) > 93600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The last backup of Ritornello is {{ $value | humanizeDuration }} old."
          description: Check the log of the newest backup's pod. This alert needs kube-state-metrics.
          runbook: docs/operations.md#backups
      - alert: RitornelloStateFilling
        expr: max(ritornello_warnings{SELECTOR,code="state_filling"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The results of a function or handler fill the state, so new work may soon be refused.
          description: "`ritornello status` names its theme, and advises a shorter `keep`."
          runbook: docs/operations.md#when-results-fill-the-state
      - alert: RitornelloWarning
        expr: max by (code) (ritornello_warnings{SELECTOR,code=~"(peer_)?certificate_expires|commits_slow|disk_full|disk_slow|backup_failed|backup_old|login_failing"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Ritornello warns of {{ $labels.code }}."
          description: "`ritornello status` says which node it is about, and what to do."
          runbook: docs/operations.md#warnings

      # The cluster or its workers are slow.
      - alert: RitornelloLeaderChanges
        expr: increase(ritornello_leader_changes_total{SELECTOR}[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: The leader of Ritornello changes too often.
          description: Nodes, disks or the network pause. Check ritornello_stalls_total, ritornello_fsync_seconds and the CPU of the pods.
          runbook: docs/operations.md#warnings
      - alert: RitornelloSlowCommits
        expr: histogram_quantile(0.99, sum by (pod, le) (rate(ritornello_commit_seconds_bucket{SELECTOR}[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the batches of {{ $labels.pod }} take more than {{ $value | humanizeDuration }} to commit."
          description: If ritornello_fsync_seconds rises too, the disk is slow, otherwise the network or the CPU.
          runbook: docs/operations.md#warnings
      - alert: RitornelloSessionsWait
        expr: max(ritornello_oldest_due_seconds{SELECTOR}) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A session has been due for {{ $value | humanizeDuration }}, and no worker takes it."
          description: A theme has no workers, or too few. ritornello_theme_oldest_due_seconds tells which theme.
          runbook: docs/operations.md#warnings
      # Each node reports each stall. The range bridges a restart, and `for` outlasts the range.
      - alert: RitornelloThemeStalled
        expr: max by (theme) (max_over_time(ritornello_theme_stalled_seconds{SELECTOR}[2m])) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Work of {{ $labels.theme }} has stalled for {{ $value | humanizeDuration }}."
          description: "`ritornello status` and the console name the cause, the session and its worker. If a handler is long by design, set the theme's `progress_ms`."
          runbook: docs/reference/warnings.md#when-work-stalls
      - alert: RitornelloLeasesLost
        expr: sum(increase(ritornello_reaped_sessions_total{SELECTOR,cause="stale"}[10m])) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Workers lost {{ $value | humanize }} sessions in 10 minutes, because they did not respond."
          description: Look for crashes and hangs in the logs of the workers.
          runbook: docs/operations.md#warnings
      - alert: RitornelloSessionsFailing
        expr: max(ritornello_warnings{SELECTOR,code="sessions_failing"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Sessions keep failing in {{ $value }}{{ if ge $value 100.0 }} or more{{ end }} theme(s)."
          description: "`ritornello status` names up to 100 themes, an example session and its error. ritornello_theme_failed_attempts_total counts the failures."
          runbook: docs/operations.md#when-sessions-keep-failing
      # A few failures of a quiet theme are no ratio. Functions have their own alert.
      - alert: RitornelloThemeFailing
        expr: (max by (theme) (increase(ritornello_theme_failed_attempts_total{SELECTOR}[10m])) >= 10 unless on (theme) label_replace(ritornello_function_attempts_total{SELECTOR}, "theme", "$1", "function", "(.*)")) / (max by (theme) (increase(ritornello_theme_deliveries_total{SELECTOR}[10m])) > 0) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the deliveries of {{ $labels.theme }} fail."
          description: The theme's page in the console shows the most common errors.
          runbook: docs/operations.md#when-sessions-keep-failing
      - alert: RitornelloSessionsParked
        expr: max(ritornello_sessions{SELECTOR,phase="parked"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} sessions are parked, usually because they failed too often."
          description: "`ritornello status` names their themes. Fix the cause, and unpark or remove them."
          runbook: docs/operations.md#warnings
      - alert: RitornelloMessagesParked
        expr: max by (theme) (ritornello_theme_parked_messages{SELECTOR}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} messages to {{ $labels.theme }} are parked, because their sessions ended first."
          description: "`ritornello messages list` shows them. Resend or delete them before they expire."
          runbook: docs/operations.md#parked-messages

      # Functions fail, or wait.
      - alert: RitornelloFunctionFailing
        expr: sum by (function) (rate(ritornello_function_attempts_total{SELECTOR,outcome=~"failed|lost|parked"}[10m])) / sum by (function) (rate(ritornello_function_attempts_total{SELECTOR}[10m])) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the attempts of {{ $labels.function }} fail."
          description: The function's page in the console shows the errors.
          runbook: docs/metrics.md#functions
      - alert: RitornelloFunctionWaits
        expr: histogram_quantile(0.9, sum by (function, le) (rate(ritornello_function_queue_seconds_bucket{SELECTOR}[10m]))) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "10 % of the attempts of {{ $labels.function }} wait more than {{ $value | humanizeDuration }} for a worker."
          description: Add workers, or raise the function's limits.
          runbook: docs/metrics.md#functions
      - alert: RitornelloWorkersFull
        expr: max(ritornello_warnings{SELECTOR,code="workers_full"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Sessions or runs wait, because all their workers are full.
          description: "`ritornello status` names the workers, and the step or handler that fills them."
          runbook: docs/operations.md#warnings
