//! `rds-csi storage-server upgrade`: the steps of set-up that concern the program. It has no flag that could name a disk.

use anyhow::anyhow;
use commands::Failure;
use storage_server::ServerConfig;

use super::step::Step;
use super::{Plan, carry_out, encryption, lock, login, say, show, software};
use crate::instance::Instance;

pub(crate) async fn upgrade(is_dry_run: bool) -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::Usage(vec!["only root can upgrade a server; use sudo".to_owned()]));
    }
    let _lock = (!is_dry_run).then(lock).transpose()?;
    let (mut plan, pools) = examine();
    let Some((_, first)) = pools.first().filter(|_| plan.problems.is_empty()) else {
        plan.problems.push("nothing was changed".to_owned());
        return Err(Failure::Usage(plan.problems));
    };
    show(&plan);
    if is_dry_run {
        say("dry run: nothing was changed");
        return Ok(());
    }
    carry_out(&plan.steps, first).await?;
    let mut failed = Vec::new();
    for (instance, config) in &pools {
        say(&format!("the pool in {}:", config.directory.display()));
        // First, as it waits for the service.
        let login = login::try_out(&instance.user());
        let mut findings = storage_server::check(config, &instance.authorized_keys());
        findings.extend(encryption::locked::finding(instance).into_iter().chain([login]));
        let reported = crate::report(findings, |table| {
            say(table.trim_end());
            Ok(())
        });
        failed.extend(reported.err().map(|error| format!("{}: {error}", config.directory.display())));
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(anyhow!("the program is upgraded, but in {}", failed.join("; in ")).into())
    }
}

fn examine() -> (Plan, Vec<(Instance, ServerConfig)>) {
    let (mut plan, mut pools) = (Plan::default(), Vec::new());
    // Without its user, a pool is not set up yet, or was removed.
    for instance in Instance::all().into_iter().filter(|one| login::shell_of(one).is_some()) {
        match crate::read(&instance, &instance.settings()) {
            Ok(config) => pools.push((instance, config)),
            Err(mistakes) => plan.problems.extend(mistakes),
        }
    }
    if pools.is_empty() && plan.problems.is_empty() {
        plan.problems.push("this machine has no pool to upgrade; `setup` makes one".to_owned());
    }
    software::examine_system(&mut plan);
    software::examine_upgrade(&mut plan);
    // Always: an interrupted run may have left the earlier program running.
    plan.steps.push(Step::Activate);
    (plan, pools)
}
