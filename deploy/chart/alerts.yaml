# Prometheus alerts; docs/troubleshooting.md has a section for each. `expr` is a Helm template. `summary` and `description`
# are passed to Prometheus unchanged. The label `appliance` is absent while `default` is the only appliance.
alerts:
  - alert: RdsCsiNoLeader
    expr: sum(rds_csi_raft{fact="leader"}) != 1 or absent(rds_csi_raft{fact="leader"})
    for: 1m
    severity: critical
    summary: There is no leader among the controller replicas, or more than one
    description: Volumes cannot be created, attached or detached; attached volumes keep working. Check the controller pods and `rds-csi ctl status`, and restore a majority of the replicas.
  - alert: RdsCsiReplicaMissing
    expr: count(rds_csi_raft{fact="term"}) < {{ .Values.controller.replicas }}
    for: 10m
    severity: warning
    summary: A controller replica is not responding
    description: The ledger tolerates fewer failures than it should. Check the controller pods. A replica that starts with an empty disk joins again by itself; for a lost node, see docs/recover.md.
  - alert: RdsCsiReplicaLagging
    expr: max(rds_csi_raft{fact="applied_index"}) - min(rds_csi_raft{fact="applied_index"}) > 1000
    for: 5m
    severity: warning
    summary: A controller replica lags behind the others
    description: After the loss of the leader, this replica would take over late. Check its disk and its network; `rds-csi ctl status` shows the lag.
  - alert: RdsCsiRaftDataLarge
    expr: rds_csi_storage_bytes > 2147483648
    for: 1h
    severity: warning
    summary: Raft's log and snapshots take more than 2 GiB on a replica's disk
    description: They are purged automatically and should be far smaller. Check the replica's log for failed snapshots, and the free space on its disk.
  - alert: RdsCsiApplianceUnreachable
    expr: rds_csi_rds_connection_state == 0 and on (instance) rds_csi_raft{fact="leader"} == 1
    for: 2m
    severity: critical
    summary: The leader cannot reach the pool's server over SSH, or its disk has failed
    description: Volumes cannot be created, expanded or newly attached; volumes in use are affected only if the disk is the cause, which `kubectl rds status` says. Check the server, its management address, and the user's key and the host key in the Secret.
  - alert: RdsCsiApplianceProblem
    expr: sum by (appliance, kind) (rds_csi_appliance_findings{severity="error"}) > 0
    for: 2m
    severity: critical
    summary: The pool differs from the ledger or the settings, or fails one of its own checks
    description: Volumes may be unusable, or their I/O may wait. `rds-csi ctl status` shows each problem with its remedy.
  - alert: RdsCsiApplianceWarning
    expr: sum by (appliance, kind) (rds_csi_appliance_findings{severity="warning",kind!="vm"}) > 0
    for: 1h
    severity: info
    summary: The pool works with a risk
    description: "`rds-csi ctl status` shows each warning with its remedy."
  - alert: RdsCsiSnapshotWouldBeRefused
    expr: sum by (appliance) (rds_csi_appliance_findings{kind="vm"}) > 0
    for: 15m
    severity: warning
    summary: The next snapshot of a running VM would be refused
    description: KubeVirt would keep the guest frozen until the snapshot's deadline. `rds-csi ctl status` names each VM with the reason.
  - alert: RdsCsiPoolNearlyFull
    expr: sum by (appliance) (rds_csi_pool_bytes{kind="writable"}) < 0.1 * sum by (appliance) (rds_csi_pool_bytes{kind="total"})
    for: 2m
    severity: critical
    summary: Less than 10 % of the Linux server's pool is unwritten
    description: Volumes are sparse files, and writes to them fail once the file system is full. Enlarge the disk and run `rds-csi storage-server grow`, or delete volumes or other files. Deleted data keeps its space while it is in the trash; `kubectl rds trash` lists it, and `kubectl rds purge` frees it. `rds-csi storage-server check` on the server shows the space.
  # Only the leader has the series of pairs and problems. `last_over_time` bridges a change of the leader, which would end an alert and restart `for`.
  - alert: RdsCsiPairNotServed
    expr: last_over_time((sum by (appliance) (rds_csi_pair_server{state="serving"}))[2m:10s]) == 0
    for: 1m
    severity: critical
    summary: Neither server of a mirrored pair is known to serve the pool
    description: I/O to its volumes waits, unless the primary only fails to answer the controllers. `rds-csi ctl pair` says why, and whether the standby can take over.
  - alert: RdsCsiPairOneCopy
    expr: last_over_time((max by (appliance) (rds_csi_pair_current_copies))[2m:10s]) < 2
    for: 15m
    severity: warning
    summary: A mirrored pool has at most one copy that is known to be current
    description: The pool would not survive the loss of that copy. `rds-csi ctl pair` shows each server, and what a resynchronization has left to copy.
  - alert: RdsCsiPairServerUnreachable
    expr: last_over_time((max by (appliance, server) (rds_csi_pair_server{state="answering"}))[2m:10s]) == 0
    for: 5m
    severity: warning
    summary: A server of a mirrored pair does not answer the leader
    description: I/O would stop if the other server failed. Check the machine, its sshd and its unit rds-csi-pair; `rds-csi ctl pair` has the error.
  - alert: RdsCsiPoolFull
    expr: last_over_time((sum by (subject) (rds_csi_problems{code="pool_full"}))[30s:10s]) > 0
    for: 2m
    severity: warning
    summary: A pool is full, with at most 5 % left for new volumes
    description: New claims, expansions and snapshots are refused, or soon will be. The label `subject` names the pool. Add space, or delete volumes or snapshots and purge them from the trash.
  - alert: RdsCsiTrashRemovedEarly
    expr: last_over_time((sum by (subject) (rds_csi_problems{code="trash_removed_early"}))[30s:10s]) > 0
    for: 0m
    severity: warning
    summary: Deleted data has left the trash before its time
    description: It cannot be brought back. The label `subject` names the pool. `kubectl rds trash` lists the entries with the reason, until they are purged or their time is over.
  - alert: RdsCsiScheduleFailed
    expr: last_over_time((sum by (subject) (rds_csi_problems{code="schedule_failed"}))[30s:10s]) > 0
    for: 5m
    severity: warning
    summary: A schedule has missed a run, or could not take a snapshot
    description: Its claims and VMs keep their older snapshots. The label `subject` names the schedule, and `kubectl rds status` gives the reason.
  - alert: RdsCsiRollbackWaits
    expr: last_over_time((sum by (subject) (rds_csi_problems{code="rollback_waits"}))[30s:10s]) > 0
    for: 2m
    severity: critical
    summary: A rollback has begun, and does not get on
    description: Its volumes cannot be attached until it has ended. `kubectl rds status` names the claims and the cause.
  - alert: RdsCsiNodeSilent
    expr: last_over_time((sum by (subject) (rds_csi_problems{code="node_silent"}))[30s:10s]) > 0
    for: 2m
    severity: critical
    summary: A node has volumes, but its plugin does not report
    description: The node or its plugin is down. The label `subject` names the node. Unless the recovery of dead nodes is on, its VMs do not start elsewhere by themselves.
  - alert: RdsCsiIoStalled
    expr: last_over_time((sum by (subject) (rds_csi_problems{code="io_stalled"}))[30s:10s]) > 0
    for: 0m
    severity: critical
    summary: I/O to a volume has made no progress for a minute
    description: Its VM or pod hangs. The label `subject` names the node, and `kubectl rds status` the claims. Check the server, its disks and the network.
  - alert: RdsCsiStoragePortOpen
    expr: last_over_time((sum by (subject) (rds_csi_problems{code="storage_port_open"}))[30s:10s]) > 0
    for: 5m
    severity: warning
    summary: Pods may reach the storage port
    description: A node has no rule that keeps its pods from the pools, or spares an address. The label `subject` names the node, and `kubectl rds status` the cause.
  - alert: RdsCsiNodeUnfit
    expr: last_over_time((sum by (subject) (rds_csi_problems{code="node_unfit"}))[30s:10s]) > 0
    for: 15m
    severity: warning
    summary: A node lacks something that volumes need
    description: It cannot connect or release volumes, or not before a shutdown. The label `subject` names the node, and `kubectl rds status` the remedy.
  - alert: RdsCsiVolumeWaits
    expr: last_over_time((sum by (subject) (rds_csi_problems{code="volume_waits"}))[30s:10s]) > 0
    for: 1h
    severity: warning
    summary: A change of a volume has waited for an hour
    description: A volume is not created, expanded, attached, detached or deleted. `kubectl rds status` names the claims and the cause.
  - alert: RdsCsiMigrationOverdue
    expr: sum(rds_csi_migration_overdue_migrations) > 0
    for: 5m
    severity: warning
    summary: A live migration is past its timeout
    description: Its volume stays attached to two nodes until one side is proven stale. `rds-csi ctl migrations` shows the migration, its start, and what the driver is waiting for.
  - alert: RdsCsiNodeSessionLost
    expr: rds_csi_node_session_connected == 0
    for: 2m
    severity: warning
    summary: A node plugin has no session with the controllers
    description: Volumes on that node cannot be detached with proof, so its workloads cannot start on another node. Check the plugin's log, and the network from that node to the controllers.
  - alert: RdsCsiNodeFindings
    expr: rds_csi_node_findings > 0
    for: 1h
    severity: warning
    summary: A node has an inconsistency that its plugin does not repair
    description: The ledger does not know a connection or mount of the node, or expects one that is missing. The label `kind` has the type; docs/troubleshooting.md has the remedy.
  - alert: RdsCsiStaleMounts
    expr: increase(rds_csi_stale_recoveries_total{status="failure"}[15m]) > 0
    for: 0m
    severity: warning
    summary: A stale mount could not be removed
    description: Its device is gone, and pods on that node get I/O errors. Check the plugin's log on the node; the pod that uses the mount has to terminate.
  - alert: RdsCsiOperationsFail
    expr: sum by (operation) (rate(rds_csi_volume_operations_total{status="failure"}[15m])) / sum by (operation) (rate(rds_csi_volume_operations_total[15m])) > 0.5
    for: 15m
    severity: warning
    summary: More than half of the CSI calls of one kind fail
    description: The events of the claims and the logs of the controllers or the node plugin have the reason. Attach requests that are refused until another node has detached the volume count too.
  - alert: RdsCsiAttachmentConflicts
    expr: sum(increase(rds_csi_attachment_conflicts_total[15m])) > 20
    for: 15m
    severity: info
    summary: Attach requests are refused because other nodes have the volumes
    description: Either a workload waits for a node that is off, or two VMs use one claim. `rds-csi ctl volumes` shows which node has which volume, and why.
  - alert: RdsCsiNodeNotRecovered
    expr: sum(rds_csi_dead_nodes{state=~"held_back|recovering"}) > 0
    for: 1m
    severity: critical
    summary: A silent node keeps pods or VMs that do not run
    description: Its recovery is held back, leaves a pod alone, or does not get on. `rds-csi ctl nodes` says why.
  - alert: RdsCsiNodeRecovered
    expr: sum(rds_csi_dead_nodes{state="recovered"}) > 0
    for: 0m
    severity: warning
    summary: A node has died, and its pods were started elsewhere
    description: It gets no pods until it has returned and cleaned up. If it is only cut off from the network, its old processes still run. `rds-csi ctl nodes` names it.
  - alert: RdsCsiRecoveryBlocked
    expr: sum(rds_csi_recovery_blocked) > 0
    for: 10m
    severity: warning
    summary: A dead node would not be recovered
    description: The server has a connection from an address that no node has reported, so it cannot tell which nodes are connected. The leader's log names the address.
  - alert: RdsCsiLedgerBackupFails
    expr: sum by (appliance) (increase(rds_csi_ledger_backups_total{status="failure"}[5m])) > 0
    for: 30m
    severity: warning
    summary: The ledger's backups do not reach the server
    description: The leader tries again each minute, and its log says why it fails.
  - alert: RdsCsiDuplicateNode
    expr: sum(increase(rds_csi_node_duplicates_total[5m])) > 0
    for: 0m
    severity: critical
    summary: Two machines share a node's name or its host NQN
    description: A machine was cloned, or restored beside its original. No volume can be staged on the one that is refused. The event DuplicateNode on the Node object has both boot IDs; docs/troubleshooting.md explains how to separate the machines.
  - alert: RdsCsiCertificateExpires
    expr: rds_csi_certificate_expiry_timestamp_seconds - time() < 7 * 86400
    for: 1h
    severity: critical
    summary: A certificate in use expires in less than a week
    description: Once it has expired, replicas, nodes and operators refuse connections with it. Check the CronJob rds-csi-certificates or cert-manager, and the log of the process for a new file that it cannot use.
  - alert: RdsCsiLimitsNotEnforced
    expr: rds_csi_node_unenforced_limit_volumes > 0
    for: 10m
    severity: warning
    summary: A node does not enforce the I/O limits of its volumes
    description: The volumes work, but can take the server's disk from others. `rds-csi ctl top` gives the reason.
  - alert: RdsCsiOrphans
    expr: sum by (appliance) (rds_csi_orphans) > 0
    for: 24h
    severity: info
    summary: Orphaned volumes in the pool
    description: "They take up space. `rds-csi ctl orphans` lists them, and why each one is kept or may be deleted. They are deleted only with orphans.enabled: true and orphans.dryRun: false."
  - alert: RdsCsiHotplugHoldLong
    expr: max(rds_csi_hotplug_longest_hold_seconds) > 0.5 * {{ .Values.hotplug.maxHoldSeconds }}
    for: 0m
    severity: warning
    summary: A KubeVirt attachment pod is held for more than half of the maximum time
    description: A VM uses a hotplugged volume that no other pod exposes, so a change of its volumes waits. `rds-csi ctl hotplug` shows the pod and what it waits for. After the maximum time, only the check for use on the node protects the VM.
  - alert: RdsCsiHotplugHoldExpired
    expr: sum(increase(rds_csi_hotplug_decisions_total{reason="HoldExpired"}[15m])) > 0
    for: 0m
    severity: warning
    summary: An attachment pod that a VM needs was deleted after the maximum hold time
    description: No other pod exposed its volumes in time. The check for use on the node keeps them connected while the VM has them open. Check the events HotplugHoldExpired of the claims and the VM's attachment pods.
