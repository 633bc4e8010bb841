//! The new node of a replacement in the state directory. No step here changes a host.

use super::membership;
use crate::gateway_credentials::CREDENTIALS_FILE;
use crate::goal::{Replacement, Target};
use crate::plan::{Cluster, Host, PlanBuilder, Refusal, certificates, data};
use crate::state::{Member, Placement, State};
use crate::step::{Edit, Step};

/// Returns the new node once `slot-K.next` names it. Until then, plans the next step toward that: the node's creation
/// from the directory of `template_node`, or that note.
pub(super) fn find_or_create<'a>(
    cluster: &Cluster<'a>,
    plan: &mut PlanBuilder<'_>,
    replacement: &Replacement,
    template_node: &Member,
) -> Result<Option<&'a Member>, Refusal> {
    let slot = replacement.slot;
    let name = cluster.goal.name(Target::Node(slot));
    let new_host = &cluster.goal.login(Target::Node(slot)).host;
    let pending = cluster
        .state
        .pending(slot)
        .filter(|pending| pending.host == new_host);
    let noted = pending.map(|pending| pending.node);

    if let Some(created) = created_in_this_run(cluster) {
        if noted != Some(created) {
            note_as_pending(cluster, plan, replacement, created);
            return Ok(None);
        }
        return match data::loss(cluster, created) {
            Some(loss) => Err(Refusal::on(name, Refusal::NewNodeLost(loss))),
            None => Ok(Some(created)),
        };
    }
    if let Some(earlier) = noted {
        if can_resume_with(cluster, earlier) {
            // Only the operator can tell whether a failing disk is repairable.
            plan.warn(format!(
                "{name}: resuming with node {} from an earlier run; to create a new node instead, remove \
                 slot-{slot}.next from the state directory first",
                earlier.origin.node_id
            ));
            return Ok(Some(earlier));
        }
        plan.warn(format!(
            "{name}: the node from an earlier run is lost; creating another"
        ));
    }
    membership::await_majority(cluster, plan, slot);
    create(cluster.state, plan, slot, template_node);
    Ok(None)
}

/// The state directory's newest node, if this run has added it.
fn created_in_this_run<'a>(cluster: &Cluster<'a>) -> Option<&'a Member> {
    let is_creation = |step: &Step| matches!(step, Step::Edit(Edit::AddNode { .. }));
    let has_created = cluster.progress.done.iter().any(is_creation);
    cluster.state.nodes.last().filter(|_| has_created)
}

/// Writes `slot-K.next`, with everything that a rerun needs: the new node, its host and options, and the old host.
fn note_as_pending(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    replacement: &Replacement,
    node: &Member,
) {
    let line = &cluster.goal.inventory.nodes[node.slot];
    let old_placement = Placement::of(&replacement.old.login);
    let note = format!(
        "{} {} {old_placement}\n{}\n",
        node.dir,
        line.login.host,
        line.options.join(" ")
    );
    plan.save(format!("slot-{}.next", node.slot), note);
}

/// Whether the node of an interrupted run is neither lost nor placed on another host than the new one.
fn can_resume_with(cluster: &Cluster<'_>, node: &Member) -> bool {
    let login = cluster.goal.login(Target::Node(node.slot));
    let placement = cluster.state.placement(&node.dir);
    data::loss(cluster, node).is_none() && placement.is_none_or(|placement| placement.is_at(login))
}

/// Creates a node for the slot from the config of `template_node`.
fn create(state: &State, plan: &mut PlanBuilder<'_>, slot: usize, template_node: &Member) {
    let template_config = template_node.path("ticketing.toml");
    // `make deploy` takes a deleted credentials file to mean that there are none, but the config must not name it.
    if state.has(&template_config) && !state.has(&template_node.path(CREDENTIALS_FILE)) {
        let lines = state.text(&template_config).split_inclusive('\n');
        let kept = lines.filter(|line| !line.starts_with("credentials_file"));
        plan.save(template_config.clone(), String::from_iter(kept));
    }
    plan.edit(Edit::AddNode {
        slot,
        template_config,
    });
}

/// Gives the new node the tokens of `template_node`, which may have changed since an earlier run created it, and issues
/// any certificate that it or another node needs.
pub(super) fn update_secrets(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    node: &Member,
    host: Host<'_>,
    template_node: &Member,
) {
    let wanted = cluster.state.tokens(template_node);
    for name in cluster.state.tokens(node).keys() {
        if !wanted.contains_key(name) {
            plan.edit(Edit::Delete {
                path: node.path(name),
            });
        }
    }
    for (name, bytes) in wanted {
        plan.save(node.path(name), bytes);
    }
    certificates::certify_node(cluster, plan, node, host);
    for other in cluster.active_nodes() {
        certificates::certify_node(cluster, plan, &cluster.state.slots[other.index], other);
    }
}
