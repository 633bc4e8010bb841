//! Restarts the gateways, one at a time.

use crate::plan::{Cluster, Host, PlanBuilder, require_none, roll, safety};
use crate::step::Change;

/// The active gateways. Those that are not ready come first, because a restart may repair them.
pub(in crate::plan) fn in_order<'a>(cluster: &Cluster<'a>) -> Vec<Host<'a>> {
    let mut gateways = cluster.active_gateways();
    gateways.sort_by_key(|&host| cluster.health.is_serving(host));
    gateways
}

/// Waits until the gateway may restart: the earlier ones are ready again, it may stop, and there is a leader, without
/// which it could not become ready.
pub(in crate::plan) fn await_turn(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    gateway: Host<'_>,
) {
    await_restarted(cluster, plan);
    if cluster.health.leader().is_none() {
        plan.gate(cluster.health.are_healthy(&cluster.active_nodes()));
    }
    let may_stop = safety::may_stop_gateway(cluster, plan, gateway);
    plan.gate(may_stop);
}

pub(in crate::plan) fn restart(plan: &mut PlanBuilder<'_>, gateway: Host<'_>, version: &str) {
    let restart = Change::Restart {
        version: version.to_owned(),
        was_down: gateway.process.is_none(),
    };
    plan.change(gateway, restart);
}

/// Waits until each gateway that this run has restarted is ready.
pub(in crate::plan) fn await_restarted(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>) {
    let mut restarted = Vec::from_iter(cluster.progress.restarts().map(|restart| restart.target));
    restarted.retain(|target| target.is_gateway());
    let timeout = cluster.goal.healthy_timeout;
    let conclusion = format!(
        "a gateway was not ready within {} s of its restart; see journalctl -u ticketing-gateway on its host. {}",
        timeout.as_secs(),
        roll::remedy_after_restart(cluster.goal)
    );
    plan.gate(require_none(
        cluster.health.reasons_not_serving(&restarted),
        timeout,
        conclusion,
    ));
}
