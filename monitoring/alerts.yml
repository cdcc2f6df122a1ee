# Alert rules for Prometheus (docs/reference/monitoring.md). Each cluster is one job, whose name begins with "pohmelfs".
# Every metadata server reports the cluster as it sees it. The rules take the best view, or that of the leader, so that
# one server that is cut off raises no alarm about all others.
groups:
  - name: pohmelfs
    rules:
      - alert: PohmelfsClusterDown
        expr: min by (job) (pohmelfs_cluster_health) == 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Something that users need does not work."
          description: "`pohmelfs status` names the reasons, each with advice."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/index.md#troubleshooting"
      - alert: PohmelfsClusterDegraded
        expr: min by (job) (pohmelfs_cluster_health) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster works, but another failure may do harm."
          description: "`pohmelfs status` names the reasons, each with advice."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/index.md#troubleshooting"
      - alert: PohmelfsNoMajority
        expr: max by (job) (pohmelfs_cluster_spare_voters) < 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No majority of the metadata servers answers."
          description: "Start the metadata servers again, or repair the network between them. Do not wipe any of them."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#no-leader"
      - alert: PohmelfsNoSpareVoter
        expr: max by (job) (pohmelfs_cluster_spare_voters) == 0 and max by (job) (pohmelfs_cluster_voters) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The loss of one more metadata server stops the cluster."
          description: "Stop no other server. Start the missing one, or use `pohmelfs cluster replace`."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#meta-server-down"
      - alert: PohmelfsServerSilent
        expr: max by (job, server) (pohmelfs_cluster_server_up and on (job, instance) pohmelfs_meta_is_leader == 1) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.server }} does not answer the cluster."
          description: "Look at its log, and start it again."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/index.md#a-server-does-not-answer"
      - alert: PohmelfsNotScraped
        expr: up{job=~"pohmelfs.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus gets no metrics from {{ $labels.instance }}."
          description: "Start the server, or check its `http_listen`."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/index.md#a-server-does-not-answer"
      - alert: PohmelfsAllMetadataServersSilent
        expr: count by (job) (up{job=~"pohmelfs.*"}) unless count by (job) (pohmelfs_cluster_health)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No metadata server reports to Prometheus."
          description: "Start the metadata servers, and check that they are among the targets of the job."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/index.md#a-server-does-not-answer"
      - alert: PohmelfsNotReady
        expr: pohmelfs_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but cannot do its work."
          description: "Its `/readyz` says what it waits for. If the server was removed, stop it and take it out of the targets."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/index.md#a-server-does-not-answer"
      - alert: PohmelfsFollowerLags
        expr: max by (job, server) (pohmelfs_cluster_lag_entries) > 500
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.server }} is far behind the leader."
          description: "Look at its disk and its network. Leave the other metadata servers running."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#meta-server-behind"
      - alert: PohmelfsBlocksUnreadable
        expr: max by (job) (pohmelfs_cluster_groups{state="lost"} and on (job, instance) pohmelfs_meta_is_leader == 1) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Some blocks have no data server that answers."
          description: "Start one of the silent data servers. The page finds the files, under Work."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#groups-unreadable"
      - alert: PohmelfsReplicasMissing
        expr: max by (job) (pohmelfs_cluster_missing_replicas and on (job, instance) pohmelfs_meta_is_leader == 1) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Blocks have fewer replicas than they should."
          description: "Start silent data servers, and give full ones space. The page shows the progress, under Work."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#redundancy"
      - alert: PohmelfsWorkStalled
        expr: max by (job, work) (pohmelfs_cluster_work_state{work=~"repair|drain", state=~"waiting|paused"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.work }} is paused, or cannot go on."
          description: "`pohmelfs workers` says what it waits for."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#background-jobs"
      - alert: PohmelfsSpaceLow
        expr: min by (job) (pohmelfs_cluster_free_bytes / pohmelfs_cluster_size_bytes and on (job, instance) pohmelfs_meta_is_leader == 1) < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Less than a tenth of the space is free."
          description: "Add data servers, or remove files. The page shows who uses the space, under Files."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#space"
      - alert: PohmelfsMetadataDiskLow
        expr: pohmelfs_meta_disk_free_bytes < 2 * pohmelfs_meta_disk_reserve_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is close to its reserve."
          description: "Make space there. When most of these disks are below their reserve, no files can be made."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#meta-disk-low"
      - alert: PohmelfsDirectoryUnusable
        expr: pohmelfs_data_directory_ok == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.directory }} of {{ $labels.instance }} takes no blocks."
          description: "The `/status` of the server says whether the disk is full, has failed or hangs."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#data-disks"
      - alert: PohmelfsBlocksDamaged
        expr: increase(pohmelfs_data_corrupt_total[1h]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damaged blocks."
          description: "The server fetches them again. Look at its disks, and run `pohmelfs check --deep`."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/damage.md#blocks"
      - alert: PohmelfsRequestsSlow
        expr: histogram_quantile(0.99, rate(pohmelfs_request_seconds_bucket[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes more than a second for some requests ({{ $labels.kind }})."
          description: "Look at its disk; `pohmelfs top` shows which clients make the load."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/symptoms.md#it-is-slow"
      - alert: PohmelfsRequestsFail
        expr: rate(pohmelfs_request_errors_total[5m]) / rate(pohmelfs_request_seconds_count[5m]) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses or fails more than 5 % of its requests ({{ $labels.kind }})."
          description: "Look at its log; `pohmelfs top` shows whether a client floods it."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/errors.md#error-messages"
      - alert: PohmelfsKeyExpires
        expr: min by (job, key) (pohmelfs_key_expiry_timestamp_seconds) - time() < 30 * 86400
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The key {{ $labels.key }} expires within 30 days."
          description: "Run `pohmelfs keys renew {{ $labels.key }}`, and copy the file to its machine."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#key-expiring"
      - alert: PohmelfsServerKeyExpires
        expr: min by (job, key) (pohmelfs_key_expiry_timestamp_seconds{role="server"}) - time() < 3 * 86400
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The servers with the key {{ $labels.key }} lose their connections within three days."
          description: "Run `pohmelfs keys renew {{ $labels.key }}`, and copy the file to its machine."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#key-expiring"
      - alert: PohmelfsQuotaNearlyFull
        expr: max by (job, kind, id) (pohmelfs_quota_fill_ratio) >= 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The quota of {{ $labels.kind }} {{ $labels.id }} is 90 % full."
          description: "`pohmelfs quota ls` shows it. Remove files, or raise the limit."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/errors.md#disk-quota-exceeded"
      - alert: PohmelfsTrashGaveWay
        expr: max by (job) (delta(pohmelfs_trash_given_up_total[1h])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Space is short, so the trash frees files before their time."
          description: "Add disks or remove files; `pohmelfs status` shows which disks are full."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#space"
      - alert: PohmelfsScheduleLate
        expr: min by (job) (pohmelfs_snapshot_schedule_late_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A scheduled snapshot was not taken."
          description: "The log of the leader says why."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/symptoms.md#a-backup-or-snapshot-is-late"
      - alert: PohmelfsBackupLate
        expr: time() - max by (job, inode, target) (pohmelfs_backup_target_timestamp_seconds) > 36 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Directory {{ $labels.inode }} has had no complete backup for 36 hours{{ with $labels.target }} on the target {{ . }}{{ end }}."
          description: "Look at the job that runs `pohmelfs backup` or `send`. If it has ended for good, remove its snapshots."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/symptoms.md#a-backup-or-snapshot-is-late"
      - alert: PohmelfsSitesHalted
        expr: max by (job) (pohmelfs_cluster_sites_state{state="halted"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Changes wait for a site that does not answer."
          description: "Bring that site back. `pohmelfs status` says whether the other one can take over."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#sites-halted"
      - alert: PohmelfsSiteSilent
        expr: max by (job, site) (pohmelfs_cluster_sites_server_up{site!="", role="data"} and on (job, instance) pohmelfs_meta_is_leader == 1) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No data server of site {{ $labels.site }} answers."
          description: "Bring back the site, or the link to it. Until then, new data is in one site only."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#site-alone"
      - alert: PohmelfsSitesNotInStep
        expr: max by (job) (pohmelfs_cluster_sites_state{state="in_step"}) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The loss of a site would do harm now."
          description: "`pohmelfs status` says why, and how long a catch-up will take."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#two-sites"
      - alert: PohmelfsAuditLogBehind
        expr: max by (job) (pohmelfs_cluster_findings{code="audit-log-behind"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "An audit log falls behind, and will lose events."
          description: "`pohmelfs status` names the log. See whether its writer runs and its disk has room."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#audit-log-behind"
      - alert: PohmelfsAuditLogStopped
        expr: max by (job) (pohmelfs_cluster_findings{code="audit-log-stopped"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The writer of an audit log has stopped."
          description: "Start it within an hour, or its log loses events. `pohmelfs status` names the log."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#audit-log-stopped"
      - alert: PohmelfsMirrorLate
        expr: min by (job, inode) (pohmelfs_mirror_lag_seconds - pohmelfs_mirror_lag_limit_seconds) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The mirror of directory {{ $labels.inode }} is late."
          description: "`pohmelfs status` shows its lag. See whether `pohmelfs mirror run` works for the source."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#mirror-late"
      - alert: PohmelfsMirrorTrouble
        expr: min by (job, inode) (pohmelfs_mirror_trouble) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The mirror of directory {{ $labels.inode }} fails, or a change of its roles is not finished."
          description: "`pohmelfs mirror status` says why. See whether the target has room."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#mirror-trouble"
      - alert: PohmelfsMirrorSuperseded
        expr: min by (job, inode) (pohmelfs_mirror_superseded) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Directory {{ $labels.inode }} is still writable, although the target of its mirror was promoted."
          description: "Changes here no longer reach the other side. Move the users there, and run `pohmelfs mirror demote` here."
          runbook: "/usr/share/doc/pohmelfs/docs/guide/troubleshooting/health.md#mirror-superseded"
