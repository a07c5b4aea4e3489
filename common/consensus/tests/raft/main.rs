//! Golden scripts that run several Raft workers against each other over in-memory engines.
//!
//! See [`script`] for the language. `QUORATE_REWRITE=1 cargo test -p quorate-consensus --test raft`
//! rewrites the expected output in the scripts; review the diff before you commit it.
#![allow(clippy::unwrap_used)]

mod allocations;
mod broken_links;
mod busy_disks;
mod chaos;
mod cluster;
mod costs;
mod damaged_log;
mod environment;
mod full_disks;
mod garbage;
mod host;
mod late_heartbeats;
mod log_retention;
mod resting;
mod script;
mod show;
mod stuck_replicas;
mod support;
mod turns;
mod view;

macro_rules! scripts {
    ($($name:ident),+ $(,)?) => {$(
        #[test]
        fn $name() {
            script::run(stringify!($name));
        }
    )+};
}

scripts!(
    a_quiescent_leader_that_cannot_receive_is_replaced,
    slow_disks_cause_no_election,
    an_election_finishes_on_slow_disks,
    a_transfer_finishes_on_slow_disks,
    a_transfer_waits_for_the_targets_apply,
    committed_conf_change_survives_a_crash,
    a_damaged_replica_keeps_its_log_and_vote,
    demoted_leader_transfers_leadership,
    destroyed_group_fails_pending_requests,
    a_leader_is_lost_in_a_joint_configuration,
    a_leader_without_a_vote_confirms_no_read,
    awake_learner_probes_its_leader,
    a_damaged_log_is_truncated_to_the_applied_index,
    a_log_that_lost_entries_is_rebuilt,
    lost_quorum_is_reported,
    two_learners_are_promoted_together,
    returning_process_cancels_quiescence,
    a_removal_is_finished_after_a_crash,
    removed_learner_probes_its_peers,
    a_sleeping_learner_missed_its_removal,
    leader_transfer_waits_for_a_conf_change,
    restart_keeps_entries_term_and_vote,
    a_restarted_leader_is_replaced,
    requests_over_a_limit_are_refused,
    uncommitted_bytes_are_bounded,
    invalid_conf_changes_are_refused,
    commands_are_applied,
    overwritten_proposals_fail,
    an_overwritten_entry_can_still_commit,
    commit_index_is_sent_in_steps,
    damaged_replicas_are_rebuilt,
    elections_are_staggered,
    groups_are_kept_awake,
    groups_sleep,
    groups_wake_up,
    large_entries_are_truncated_early,
    leadership_is_handed_over,
    leases_are_granted,
    leases_are_withheld,
    logs_are_truncated,
    members_change_across_crashes,
    replica_moves_through_joint_consensus,
    messages_wait_for_their_group,
    no_campaign_during_a_long_replay,
    one_voter_is_enough,
    quiescent_groups_truncate_their_logs,
    read_index_confirms_reads,
    closed_timestamps_advance,
    learners_serve_reads,
    apply_backlog_blocks_promotion,
    silent_leader_wakes_quiescent_followers,
    snapshots_are_installed,
    concurrent_snapshots_retain_their_logs,
    snapshots_keep_the_log_they_need,
    obsolete_snapshots_are_discarded,
    store_support_carries_leases,
    the_only_voter_is_replaced,
    the_only_voter_is_replaced_across_crashes,
    simultaneous_candidates_elect_a_leader,
    two_processes_restart_at_once,
    votes_are_promised,
    fully_replicated_index_is_published,
    unhealthy_peer_progress_is_published,
);
