//! `quorate member …`: shows and controls membership changes of regions and of placement.

use std::time::SystemTime;

use quorate_proto::wire::placement::change_member_request::Action;
use quorate_proto::wire::placement::{
    ChangeMemberRequest, Event, EventsRequest, MemberLifecycle, MembersRequest,
};
use quorate_proto::{RegionId, StoreId};
use serde_json::{Value, json};

use super::events;
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::id::{GroupId, MemberId, parse_group, parse_member, store_id};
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
        /// Remove only the learners on this store: s4
        #[arg(value_parser = store_id)]
        store: Option<StoreId>,
        #[command(flatten)]
        output_args: output::OutputArgs,
        #[command(flatten)]
        connection: ConnectArgs,
    },
    /// Replace a member with one on another store or placement process
    Replace {
        #[command(flatten)]
        change: MemberArgs,
        /// The replacement store or placement member: s5, placement/5 or 5
        #[arg(long, value_name = "ID", value_parser = node)]
        with: u64,
    },
}

/// Arguments of a membership change.
#[derive(Clone, Debug, clap::Args)]
pub struct MemberArgs {
    /// The member: r7/s4 or placement/4
    #[arg(value_parser = parse_member)]
    member: MemberId,
    /// Let remove or demote leave fewer voters than configured; quorum checks still apply
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    output_args: output::OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

fn node(text: &str) -> Result<u64, String> {
    let number = text.strip_prefix("placement/").or(text.strip_prefix('s')).unwrap_or(text);
    let number = number.parse();
    number.map_err(|_| "a store is written as s5, a placement member as placement/5".to_owned())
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
            return output::emit(&table(&members, SystemTime::now()).render(output_args.format()));
        }
        MemberCommand::Watch { group, output_args, connection } => {
            let placement = connection.job_placement_client().await?;
            let format = output_args.format();
            let request = EventsRequest { follow: true, after: 0, limit: 1 };
            let mut first = true;
            return events::follow(&placement, request, |event| {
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
            let learners = connection.placement_client().await?.prune_learners(store).await?;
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
        MemberCommand::Promote(change) => (Action::Promote, change, 0),
        MemberCommand::Demote(change) => (Action::Demote, change, 0),
        MemberCommand::Hold(change) => (Action::Hold, change, 0),
        MemberCommand::Release(change) => (Action::Release, change, 0),
        MemberCommand::Cancel(change) => (Action::Cancel, change, 0),
        MemberCommand::Remove(change) => (Action::Remove, change, 0),
        MemberCommand::Replace { change, with } => (Action::Replace, change, with),
    };
    let (region_id, node_id) = change.member.to_wire();
    if action == Action::Replace && with == node_id {
        return Err(CliFailure::error(format!(
            "{} cannot replace itself: name another member with --with",
            change.member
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
    let placement = change.connection.placement_client().await?;
    let partners = placement.preview_member_change(request).await?;
    if !partners.is_empty() {
        output::note(&partner_notice(region_id, &change.member, &partners));
    }
    let operator = placement.change_member(request).await?;
    let message = match action {
        Action::Promote => "will be promoted once it is ready",
        Action::Demote => "will be demoted to learner",
        Action::Hold => "is held",
        Action::Release => "is released",
        Action::Cancel => "has its membership change cancelled",
        Action::Remove => "will be removed",
        Action::Replace => "will be replaced",
    };
    if region_id == 0 && !matches!(action, Action::Hold | Action::Release) {
        // Changes to placement's own Raft group run without an operator, so there is no operator id
        // to print.
        output::note(&format!("{} {message}; see `quorate member watch placement`", change.member));
        return Ok(());
    }
    super::operator::report_accepted(
        operator,
        &format!("{} {message}", change.member),
        change.output_args.format(),
    )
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
        assert_eq!(node("s5"), Ok(5));
        assert_eq!(node("placement/5"), Ok(5));
    }
}
