//! `quorate member …`: shows and controls membership changes of regions and of placement.

use std::time::SystemTime;

use quorate_proto::RegionId;
use quorate_proto::wire::placement::change_member_request::Action;
use quorate_proto::wire::placement::{
    ChangeMemberRequest, Event, EventsRequest, MemberLifecycle, MembersRequest,
};
use serde_json::{Value, json};

use super::common::emit_with_legend;
use super::events;
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::id::{GroupId, MemberId, parse_group, parse_member};
use crate::names::{Intent, Names};
use crate::output::{self, Format, Table};

/// Manages membership changes. A member is written as r7/s4 (the replica of region r7 on store s4)
/// or placement/4 (the placement member 4).
#[derive(Clone, Debug, clap::Subcommand)]
pub enum MemberCommand {
    /// List membership changes with their state, replication progress, age and reason
    List {
        /// Show only this Raft group: r7 or placement
        #[arg(value_parser = parse_group)]
        group: Option<GroupId>,
        #[command(flatten)]
        output_args: output::OutputArgs,
        #[command(flatten)]
        connection: ConnectArgs,
    },
    /// Print member state transitions as they happen
    Watch {
        /// Show only this Raft group: r7 or placement
        #[arg(value_parser = parse_group)]
        group: Option<GroupId>,
        #[command(flatten)]
        output_args: output::OutputArgs,
        #[command(flatten)]
        connection: ConnectArgs,
    },
    /// Promote a learner to voter as soon as the safety rules allow it
    Promote(MemberArgs),
    /// Demote a voter to learner
    Demote(MemberArgs),
    /// Pause a member's change until it is released
    Hold(MemberArgs),
    /// Resume the change of a held member
    Release(MemberArgs),
    /// Cancel a member's change; the member remains a learner or is removed
    Cancel(MemberArgs),
    /// Remove a member from its Raft group
    Remove(MemberArgs),
    /// Remove the learners of unknown purpose that no rule needs; `hold` those to keep first
    Prune {
        /// Remove only the learners on this node or store: HOST or s4
        store: Option<String>,
        #[command(flatten)]
        output_args: output::OutputArgs,
        #[command(flatten)]
        connection: ConnectArgs,
    },
    /// Replace a member with one on another store or placement process
    Replace {
        #[command(flatten)]
        change: MemberArgs,
        /// The replacement node, store or placement member: HOST, s5, placement/5 or 5
        #[arg(long, value_name = "NAME")]
        with: String,
    },
}

/// Arguments of a membership change.
#[derive(Clone, Debug, clap::Args)]
pub struct MemberArgs {
    /// The member: r7/HOST, r7/s4, placement/HOST or placement/4
    #[arg(value_parser = parse_member)]
    member: (GroupId, String),
    /// Let remove or demote leave fewer voters than configured; quorum checks still apply
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    output_args: output::OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond, or rejects the change.
pub async fn member(command: MemberCommand) -> CliResult {
    let (action, change, with) = match command {
        MemberCommand::List { group, output_args, connection } => {
            let placement = connection.placement_client().await?;
            let members = placement.lifecycles(members_request(group)).await?;
            let format = output_args.format();
            let text = table(&members, SystemTime::now()).render(format);
            return emit_with_legend(&placement, format, &text).await;
        }
        MemberCommand::Watch { group, output_args, connection } => {
            let placement = connection.job_placement_client().await?;
            let format = output_args.format();
            let request = EventsRequest { follow: true, after: 0, limit: 1 };
            let mut first = true;
            return events::follow(&placement, request, format, |event| {
                // The stream starts with the last past event; skip it if it is over a minute old.
                let old = std::mem::take(&mut first)
                    && output::elapsed_since(event.at_ms, SystemTime::now()).as_secs() > 60;
                if !old && is_member_event_of(event, group) {
                    output::emit(&events::line(event, format))?;
                }
                Ok(true)
            })
            .await;
        }
        MemberCommand::Prune { store, output_args, connection } => {
            let placement = connection.placement_client().await?;
            let names = Names::fetch_for(&placement, store.as_slice(), Intent::Destroy).await?;
            let store = store.map(|name| names.store(&name, Intent::Destroy)).transpose()?;
            let learners = placement.prune_learners(store).await?;
            return output::emit(&match (output_args.format(), learners) {
                (Format::Json, _) => format!("{}\n", json!({ "learners": learners })),
                (Format::Plain, _) => format!("{learners}\n"),
                (Format::Table, 0) => "there is no learner to remove\n".to_owned(),
                (Format::Table, _) => format!(
                    "removing {}, each once its region's voters are healthy\n",
                    output::plural(learners, "learner")
                ),
            });
        }
        MemberCommand::Promote(change) => (Action::Promote, change, None),
        MemberCommand::Demote(change) => (Action::Demote, change, None),
        MemberCommand::Hold(change) => (Action::Hold, change, None),
        MemberCommand::Release(change) => (Action::Release, change, None),
        MemberCommand::Cancel(change) => (Action::Cancel, change, None),
        MemberCommand::Remove(change) => (Action::Remove, change, None),
        MemberCommand::Replace { change, with } => (Action::Replace, change, Some(with)),
    };
    let placement = change.connection.placement_client().await?;
    let (group, name) = &change.member;
    let intent = match action {
        Action::Promote | Action::Hold | Action::Release => Intent::Operate,
        Action::Demote | Action::Cancel | Action::Remove | Action::Replace => Intent::Destroy,
    };
    let names =
        Names::fetch_for(&placement, &[name, with.as_ref().unwrap_or(name)], intent).await?;
    let resolve = |name: &str, intent| match group {
        GroupId::Region(region) => names.store(name, intent).map(|store| (region.0, store.0)),
        GroupId::Placement => names.member(name, intent).map(|member| (0, member.0)),
    };
    let (region_id, node_id) = resolve(name, intent)?;
    let member = MemberId::from_wire(region_id, node_id);
    let (_, with) = with.map_or(Ok((0, 0)), |name| resolve(&name, Intent::Operate))?;
    if action == Action::Replace && with == node_id {
        return Err(CliFailure::error(format!(
            "{member} cannot replace itself: name another member with --with"
        )));
    }
    let request = ChangeMemberRequest {
        region_id,
        node_id,
        action: action.into(),
        with_node_id: with,
        force: change.force,
        preview: false,
    };
    let partners =
        placement.preview_member_change(request).await.map_err(|it| names.failure(it))?;
    if !partners.is_empty() {
        output::note(&names.annotate(&partner_notice(region_id, &member, &partners)));
    }
    let operator = placement.change_member(request).await.map_err(|it| names.failure(it))?;
    let message = match action {
        Action::Promote => "will be promoted once it is ready",
        Action::Demote => "will be demoted to learner",
        Action::Hold => "is held",
        Action::Release => "is released",
        Action::Cancel => "has its membership change cancelled",
        Action::Remove => "will be removed",
        Action::Replace => "will be replaced",
    };
    let message = names.annotate(&format!("{member} {message}"));
    if region_id == 0 && !matches!(action, Action::Hold | Action::Release) {
        // Changes to placement's own Raft group run without an operator, so there is no operator id
        // to print.
        output::note(&format!("{message}; see `quorate member watch placement`"));
        return Ok(());
    }
    super::operator::report_accepted(operator, &message, change.output_args.format())
}

/// Formats the notice that lists the other members affected by a change.
fn partner_notice(region_id: u64, member: &MemberId, partners: &[u64]) -> String {
    let names: Vec<String> =
        partners.iter().map(|node| MemberId::from_wire(region_id, *node).to_string()).collect();
    format!(
        "changing {member} also changes {}: voters change in pairs to keep their number odd",
        names.join(" and ")
    )
}

fn members_request(group: Option<GroupId>) -> MembersRequest {
    match group {
        None => MembersRequest { region_id: 0, placement: false },
        Some(GroupId::Placement) => MembersRequest { region_id: 0, placement: true },
        Some(GroupId::Region(region)) => {
            MembersRequest { region_id: region.get(), placement: false }
        }
    }
}

/// Returns whether the event is a member transition in `group`.
fn is_member_event_of(event: &Event, group: Option<GroupId>) -> bool {
    let is_in_group = match group {
        None => true,
        Some(GroupId::Placement) => event.region_id == 0,
        Some(GroupId::Region(RegionId(region))) => event.region_id == region,
    };
    is_in_group && event.kind.starts_with("member-")
}

/// Formats member lifecycles as a table.
pub(super) fn table(members: &[MemberLifecycle], now: SystemTime) -> Table {
    let mut table = Table::new(&[
        "member", "replica", "state", "role", "match", "behind", "since", "held", "reason",
    ])
    .with_sentences(&["reason"]);
    for member in members {
        let (last, matched) = (member.last_index, member.match_index);
        table.push(vec![
            json!(MemberId::from_wire(member.region_id, member.node_id).to_string()),
            json!(format!("p{}", member.peer_id)),
            json!(member.state),
            json!(member.role),
            if matched == 0 { Value::Null } else { json!(matched) },
            if matched == 0 { Value::Null } else { json!(last.saturating_sub(matched)) },
            match member.since_ms {
                0 => Value::Null,
                since => json!(format!(
                    "{} ago",
                    output::format_duration(output::elapsed_since(since, now))
                )),
            },
            json!(if member.held { "held" } else { "" }),
            json!(member.reason),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_member_lifecycle_is_formatted_as_a_row() {
        let member = MemberLifecycle {
            region_id: 7,
            peer_id: 19,
            node_id: 4,
            state: "Pairing".to_owned(),
            role: "standard".to_owned(),
            reason: "voters 3, target 5".to_owned(),
            match_index: 1_200,
            last_index: 1_250,
            since_ms: 1_000,
            ..MemberLifecycle::default()
        };
        let now = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(4);
        let placement = MemberLifecycle { region_id: 0, held: true, ..member.clone() };
        assert_eq!(
            table(&[member, placement], now).render(Format::Plain),
            "r7/s4\tp19\tPairing\tstandard\t1200\t50\t3.00 s ago\t-\tvoters 3, target 5\n\
             placement/4\tp19\tPairing\tstandard\t1200\t50\t3.00 s ago\theld\tvoters 3, target 5\n"
        );
    }

    #[test]
    fn the_notice_names_the_other_members_that_a_change_affects() {
        let message = partner_notice(7, &MemberId::from_wire(7, 4), &[5]);
        assert!(message.starts_with("changing r7/s4 also changes r7/s5"), "{message}");
        let message = partner_notice(0, &MemberId::from_wire(0, 4), &[5]);
        assert!(message.starts_with("changing placement/4 also changes placement/5"), "{message}");
    }

    #[test]
    fn watch_shows_only_member_events_of_the_group() {
        let event =
            |kind: &str, region_id| Event { kind: kind.to_owned(), region_id, ..Event::default() };
        let seven = Some(GroupId::Region(RegionId(7)));
        assert!(is_member_event_of(&event("member-ready", 7), seven));
        assert!(is_member_event_of(&event("member-ready", 7), None));
        assert!(!is_member_event_of(&event("member-ready", 8), seven));
        assert!(!is_member_event_of(&event("leader-lost", 7), seven));
        assert!(is_member_event_of(&event("member-ready", 0), Some(GroupId::Placement)));
    }
}
