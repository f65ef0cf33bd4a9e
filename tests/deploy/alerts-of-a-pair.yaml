# For `promtool test rules`: `tests/long alerts` renders the chart's rules, and runs this.
#
# Only the leader has a pair's series, so a new leader has them with another `instance`. Prometheus marks a series as `stale`
# at the first scrape that lacks it or fails. The label `appliance` is absent while `default` is the only appliance.
#
# There is a sample each 30 s, the chart's default. `1x9` is ten samples, so five minutes, and `_x10` is as long without any.
# Each test lists all of a pair's alerts that have fired, with the number of evaluations at which they did: two for a minute.
rule_files: [../../target/tmp/alerts.yaml]
evaluation_interval: 30s
tests:
  - name: a healthy pair, with a switch-over that the scrape at 5m sees, and a new leader at 10m
    interval: 30s
    input_series:
      - {series: 'rds_csi_pair_current_copies{instance="c0"}', values: 2x9 1 2x8 stale}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.2", state="answering"}', values: 1x19 stale}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.3", state="answering"}', values: 1x19 stale}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.2", state="serving"}', values: 1x9 0 0x8 stale}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.3", state="serving"}', values: 0x9 0 1x8 stale}
      - {series: 'rds_csi_pair_current_copies{instance="c1"}', values: _x21 2x39}
      - {series: 'rds_csi_pair_server{instance="c1", server="192.0.2.2", state="answering"}', values: _x21 1x39}
      - {series: 'rds_csi_pair_server{instance="c1", server="192.0.2.3", state="answering"}', values: _x21 1x39}
      - {series: 'rds_csi_pair_server{instance="c1", server="192.0.2.2", state="serving"}', values: _x21 0x39}
      - {series: 'rds_csi_pair_server{instance="c1", server="192.0.2.3", state="serving"}', values: _x21 1x39}
    promql_expr_test:
      - expr: &fired sum without (alertstate) (count_over_time(ALERTS{alertname=~"RdsCsiPair.*", alertstate="firing"}[1h]))
        eval_time: 30m
        exp_samples: []

  - name: the standby is away from 5m to 25m, and is current again at 27m
    interval: 30s
    input_series:
      - {series: 'rds_csi_pair_current_copies{instance="c0"}', values: 2x9 1x43 2x6}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.2", state="answering"}', values: 1x60}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.3", state="answering"}', values: 1x9 0x39 1x10}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.2", state="serving"}', values: 1x60}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.3", state="serving"}', values: 0x60}
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="RdsCsiPairServerUnreachable", severity="warning", server="192.0.2.3"}', value: 30} # 10m to 25m
          - {labels: '{alertname="RdsCsiPairOneCopy", severity="warning"}', value: 14} # 20m to 27m

  - name: the primary of one of two pairs is dead from 5m to 25m
    interval: 30s
    input_series:
      - {series: 'rds_csi_pair_current_copies{instance="c0", appliance="one"}', values: 2x60}
      - {series: 'rds_csi_pair_server{instance="c0", appliance="one", server="192.0.2.2", state="answering"}', values: 1x60}
      - {series: 'rds_csi_pair_server{instance="c0", appliance="one", server="192.0.2.3", state="answering"}', values: 1x60}
      - {series: 'rds_csi_pair_server{instance="c0", appliance="one", server="192.0.2.2", state="serving"}', values: 1x60}
      - {series: 'rds_csi_pair_server{instance="c0", appliance="one", server="192.0.2.3", state="serving"}', values: 0x60}
      - {series: 'rds_csi_pair_current_copies{instance="c0", appliance="two"}', values: 2x9 1x39 2x10}
      - {series: 'rds_csi_pair_server{instance="c0", appliance="two", server="192.0.2.5", state="answering"}', values: 1x9 0x39 1x10}
      - {series: 'rds_csi_pair_server{instance="c0", appliance="two", server="192.0.2.6", state="answering"}', values: 1x60}
      - {series: 'rds_csi_pair_server{instance="c0", appliance="two", server="192.0.2.5", state="serving"}', values: 1x9 0x39 1x10}
      - {series: 'rds_csi_pair_server{instance="c0", appliance="two", server="192.0.2.6", state="serving"}', values: 0x60}
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="RdsCsiPairNotServed", severity="critical", appliance="two"}', value: 38} # 6m to 25m
          - {labels: '{alertname="RdsCsiPairServerUnreachable", severity="warning", appliance="two", server="192.0.2.5"}', value: 30}
          - {labels: '{alertname="RdsCsiPairOneCopy", severity="warning", appliance="two"}', value: 10} # 20m to 25m

  # The replicas are scraped at different moments, so even a short election can leave a gap or an overlap.
  - name: the primary is dead throughout; no replica has the series at 20m and 20m30s, and two have them at 25m
    interval: 30s
    input_series:
      - {series: 'rds_csi_pair_current_copies{instance="c0"}', values: 1x39 stale}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.2", state="answering"}', values: 0x39 stale}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.3", state="answering"}', values: 1x39 stale}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.2", state="serving"}', values: 0x39 stale}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.3", state="serving"}', values: 0x39 stale}
      - {series: 'rds_csi_pair_current_copies{instance="c1"}', values: _x42 1x8 stale}
      - {series: 'rds_csi_pair_server{instance="c1", server="192.0.2.2", state="answering"}', values: _x42 0x8 stale}
      - {series: 'rds_csi_pair_server{instance="c1", server="192.0.2.3", state="answering"}', values: _x42 1x8 stale}
      - {series: 'rds_csi_pair_server{instance="c1", server="192.0.2.2", state="serving"}', values: _x42 0x8 stale}
      - {series: 'rds_csi_pair_server{instance="c1", server="192.0.2.3", state="serving"}', values: _x42 0x8 stale}
      - {series: 'rds_csi_pair_current_copies{instance="c2"}', values: _x50 1x10}
      - {series: 'rds_csi_pair_server{instance="c2", server="192.0.2.2", state="answering"}', values: _x50 0x10}
      - {series: 'rds_csi_pair_server{instance="c2", server="192.0.2.3", state="answering"}', values: _x50 1x10}
      - {series: 'rds_csi_pair_server{instance="c2", server="192.0.2.2", state="serving"}', values: _x50 0x10}
      - {series: 'rds_csi_pair_server{instance="c2", server="192.0.2.3", state="serving"}', values: _x50 0x10}
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples: # each without a break
          - {labels: '{alertname="RdsCsiPairNotServed", severity="critical"}', value: 59} # from 1m
          - {labels: '{alertname="RdsCsiPairServerUnreachable", severity="warning", server="192.0.2.2"}', value: 51} # from 5m
          - {labels: '{alertname="RdsCsiPairOneCopy", severity="warning"}', value: 31} # from 15m

  - name: the leader and the primary die together at 5m, and the old leader's last samples do not delay the alert
    interval: 30s
    input_series:
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.2", state="serving"}', values: 1x9 stale}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.3", state="serving"}', values: 0x9 stale}
      - {series: 'rds_csi_pair_server{instance="c1", server="192.0.2.2", state="serving"}', values: _x11 0x9}
      - {series: 'rds_csi_pair_server{instance="c1", server="192.0.2.3", state="serving"}', values: _x11 0x9}
    promql_expr_test:
      - expr: *fired
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="RdsCsiPairNotServed", severity="critical"}', value: 8} # from 6m30s

  - name: the alerts of a dead pair end when it is removed from the settings at 20m
    interval: 30s
    input_series:
      - {series: 'rds_csi_pair_current_copies{instance="c0"}', values: 0x39 stale}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.2", state="answering"}', values: 0x39 stale}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.3", state="answering"}', values: 0x39 stale}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.2", state="serving"}', values: 0x39 stale}
      - {series: 'rds_csi_pair_server{instance="c0", server="192.0.2.3", state="serving"}', values: 0x39 stale}
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples: # each until 22m
          - {labels: '{alertname="RdsCsiPairNotServed", severity="critical"}', value: 42}
          - {labels: '{alertname="RdsCsiPairServerUnreachable", severity="warning", server="192.0.2.2"}', value: 34}
          - {labels: '{alertname="RdsCsiPairServerUnreachable", severity="warning", server="192.0.2.3"}', value: 34}
          - {labels: '{alertname="RdsCsiPairOneCopy", severity="warning"}', value: 14}
