# promtool test rules alerts.test.yml
# In each test all is well for 20 minutes and then bad for 20: the alert is quiet at first, and fires at the end.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_health{job="pohmelfs", instance="a"}', values: 1+0x20 2+0x20}
      # This server is cut off from the start.
      - {series: 'pohmelfs_cluster_health{job="pohmelfs", instance="c"}', values: 2+0x41}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsClusterDown, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsClusterDown", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_health{job="pohmelfs", instance="a"}', values: 0+0x20 1+0x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsClusterDegraded, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsClusterDegraded", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_spare_voters{job="pohmelfs", instance="a"}', values: 0+0x20 -1+0x20}
      # This server is cut off from the start.
      - {series: 'pohmelfs_cluster_spare_voters{job="pohmelfs", instance="c"}', values: -1+0x41}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsNoMajority, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsNoMajority", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_spare_voters{job="pohmelfs", instance="a"}', values: 1+0x20 0+0x20}
      - {series: 'pohmelfs_cluster_voters{job="pohmelfs", instance="a"}', values: 3+0x20 3+0x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsNoSpareVoter, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsNoSpareVoter", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_server_up{job="pohmelfs", instance="a", server="b"}', values: 1+0x20 0+0x20}
      - {series: 'pohmelfs_meta_is_leader{job="pohmelfs", instance="a"}', values: 1+0x41}
      # This server is cut off from the start.
      - {series: 'pohmelfs_cluster_server_up{job="pohmelfs", instance="c", server="b"}', values: 0+0x41}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsServerSilent, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsServerSilent", alertstate="firing", server="b"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'up{job="pohmelfs", instance="a"}', values: 1+0x20 0+0x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsNotScraped, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsNotScraped", alertstate="firing", instance="a"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'up{job="pohmelfs", instance="a"}', values: 1+0x20 0+0x20}
      - {series: 'pohmelfs_cluster_health{job="pohmelfs", instance="a"}', values: 0+0x20 stale}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsAllMetadataServersSilent, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsAllMetadataServersSilent", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_ready{job="pohmelfs", instance="a"}', values: 1+0x20 0+0x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsNotReady, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsNotReady", alertstate="firing", instance="a"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_lag_entries{job="pohmelfs", instance="a", server="b"}', values: 20+0x20 900+0x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsFollowerLags, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsFollowerLags", alertstate="firing", server="b"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_groups{job="pohmelfs", instance="a", state="lost"}', values: 0+0x20 1+0x20}
      - {series: 'pohmelfs_meta_is_leader{job="pohmelfs", instance="a"}', values: 1+0x41}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsBlocksUnreadable, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsBlocksUnreadable", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_missing_replicas{job="pohmelfs", instance="a"}', values: 0+0x20 7+0x20}
      - {series: 'pohmelfs_meta_is_leader{job="pohmelfs", instance="a"}', values: 1+0x41}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsReplicasMissing, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsReplicasMissing", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_free_bytes{job="pohmelfs", instance="a"}', values: 11+0x20 9+0x20}
      - {series: 'pohmelfs_cluster_size_bytes{job="pohmelfs", instance="a"}', values: 100+0x20 100+0x20}
      - {series: 'pohmelfs_meta_is_leader{job="pohmelfs", instance="a"}', values: 1+0x41}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsSpaceLow, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsSpaceLow", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_meta_disk_free_bytes{job="pohmelfs", instance="a"}', values: 21+0x20 19+0x20}
      - {series: 'pohmelfs_meta_disk_reserve_bytes{job="pohmelfs", instance="a"}', values: 10+0x20 10+0x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsMetadataDiskLow, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsMetadataDiskLow", alertstate="firing", instance="a"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_data_directory_ok{job="pohmelfs", instance="a", directory="/d"}', values: 1+0x20 0+0x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsDirectoryUnusable, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsDirectoryUnusable", alertstate="firing", instance="a", directory="/d"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_data_corrupt_total{job="pohmelfs", instance="a"}', values: 3+0x20 4+0x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsBlocksDamaged, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsBlocksDamaged", alertstate="firing", instance="a"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_request_seconds_bucket{job="pohmelfs", instance="a", kind="write", le="1"}', values: 0+10x20 200+0x20}
      - {series: 'pohmelfs_request_seconds_bucket{job="pohmelfs", instance="a", kind="write", le="5"}', values: 0+10x20 210+10x20}
      - {series: 'pohmelfs_request_seconds_bucket{job="pohmelfs", instance="a", kind="write", le="+Inf"}', values: 0+10x20 210+10x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsRequestsSlow, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsRequestsSlow", alertstate="firing", instance="a", kind="write"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_request_errors_total{job="pohmelfs", instance="a", kind="write"}', values: 0+1x20 30+10x20}
      - {series: 'pohmelfs_request_seconds_count{job="pohmelfs", instance="a", kind="write"}', values: 0+100x20 2100+100x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsRequestsFail, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsRequestsFail", alertstate="firing", instance="a", kind="write"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_work_state{job="pohmelfs", work="drain", state="running"}', values: 1+0x20 0+0x20}
      - {series: 'pohmelfs_cluster_work_state{job="pohmelfs", work="drain", state="waiting"}', values: 0+0x20 1+0x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsWorkStalled, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsWorkStalled", alertstate="firing", work="drain"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_key_expiry_timestamp_seconds{job="pohmelfs", key="a", role="server"}', values: 2593800+0x40}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsKeyExpires, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsKeyExpires", alertstate="firing", key="a"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_key_expiry_timestamp_seconds{job="pohmelfs", key="a", role="server"}', values: 261000+0x40}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsServerKeyExpires, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsServerKeyExpires", alertstate="firing", key="a"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_quota_fill_ratio{job="pohmelfs", kind="user", id="7"}', values: 0.5+0x20 0.95+0x20}
      - {series: 'pohmelfs_trash_given_up_total{job="pohmelfs"}', values: 3+0x20 9+0x20}
      - {series: 'pohmelfs_snapshot_schedule_late_seconds{job="pohmelfs"}', values: 0+0x20 60+60x20}
      - {series: 'pohmelfs_backup_target_timestamp_seconds{job="pohmelfs", inode="2", target="a"}', values: -128000+0x40}
      - {series: 'pohmelfs_backup_target_timestamp_seconds{job="pohmelfs", inode="2", target="b"}', values: 0+60x40}
    promql_expr_test:
      - expr: count(ALERTS{alertname=~"PohmelfsQuotaNearlyFull|PohmelfsTrashGaveWay|PohmelfsScheduleLate|PohmelfsBackupLate"})
        eval_time: 20m
        exp_samples: []
      - expr: count(ALERTS{alertname=~"PohmelfsQuotaNearlyFull|PohmelfsTrashGaveWay|PohmelfsScheduleLate|PohmelfsBackupLate", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 4}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_sites_state{job="pohmelfs", instance="a", state="halted"}', values: 0+0x20 1+0x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsSitesHalted, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsSitesHalted", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_sites_server_up{job="pohmelfs", instance="a", site="b", role="data"}', values: 1+0x20 0+0x20}
      - {series: 'pohmelfs_meta_is_leader{job="pohmelfs", instance="a"}', values: 1+0x41}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsSiteSilent, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsSiteSilent", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_sites_state{job="pohmelfs", instance="a", state="in_step"}', values: 1+0x20 0+0x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsSitesNotInStep, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsSitesNotInStep", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_findings{job="pohmelfs", instance="a", code="audit-log-behind"}', values: 0+0x20 1+0x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsAuditLogBehind, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsAuditLogBehind", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_cluster_findings{job="pohmelfs", instance="a", code="audit-log-stopped"}', values: 0+0x20 1+0x20}
    alert_rule_test: [{eval_time: 20m, alertname: PohmelfsAuditLogStopped, exp_alerts: []}]
    promql_expr_test:
      - expr: count(ALERTS{alertname="PohmelfsAuditLogStopped", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pohmelfs_mirror_lag_seconds{job="pohmelfs", instance="a", inode="2"}', values: 10+0x20 70+60x20}
      - {series: 'pohmelfs_mirror_lag_limit_seconds{job="pohmelfs", instance="a", inode="2"}', values: 120+0x41}
      - {series: 'pohmelfs_mirror_trouble{job="pohmelfs", instance="a", inode="2"}', values: 0+0x20 1+0x20}
      - {series: 'pohmelfs_mirror_superseded{job="pohmelfs", instance="a", inode="2"}', values: 0+0x20 1+0x20}
    promql_expr_test:
      - expr: count(ALERTS{alertname=~"PohmelfsMirrorLate|PohmelfsMirrorTrouble|PohmelfsMirrorSuperseded"})
        eval_time: 20m
        exp_samples: []
      - expr: count(ALERTS{alertname=~"PohmelfsMirrorLate|PohmelfsMirrorTrouble|PohmelfsMirrorSuperseded", alertstate="firing"})
        eval_time: 27m
        exp_samples: [{labels: '{}', value: 3}]
