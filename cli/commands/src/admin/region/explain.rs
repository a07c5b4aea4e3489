//! `quorate region explain`: placement's view of one region, and its recent scheduling decisions.

use std::fmt::Write as _;
use std::time::SystemTime;

use quorate_proto::wire::placement::{Decision, ExplainRegionResponse};
use quorate_proto::{KeyRange, key};
use serde_json::{Value, json};

use super::super::{member, operator};
use super::replicas;
use crate::bounds::{BoundFormat, DECODED_COLUMNS};
use crate::output::{self, Format, Table};

/// Formats the response in the given output format.
pub(super) fn render(response: &ExplainRegionResponse, format: Format, now: SystemTime) -> String {
    match format {
        Format::Json => format!("{}\n", to_json(response, now)),
        Format::Table => page(response, now),
        Format::Plain => lines(response, now),
    }
}

/// Returns the region's properties as name-value pairs.
fn properties(response: &ExplainRegionResponse) -> Vec<(&'static str, String)> {
    let region = response.region.clone().unwrap_or_default();
    let epoch = region.region_epoch.unwrap_or_default();
    let leader = response.replicas.iter().find(|replica| replica.leader).and_then(|it| it.peer);
    let voters = region.peers.iter().filter(|peer| peer.role == 0).count();
    let rate =
        |bytes, keys| format!("{}/s, {} keys/s", output::bytes(bytes), output::count(keys as f64));
    vec![
        ("region", format!("r{}", region.id)),
        ("state", response.state.clone()),
        ("leader", leader.map_or("none".to_owned(), |peer| format!("s{}", peer.store_id))),
        ("voters", format!("{voters} of {}", response.target_voters)),
        ("start", key::display(&region.start_key)),
        ("end", key::display(&region.end_key)),
        ("epoch", format!("{}.{}", epoch.conf_ver, epoch.version)),
        (
            "size",
            format!(
                "{}, {} keys",
                output::bytes(response.approximate_bytes),
                output::count(response.approximate_keys as f64)
            ),
        ),
        ("written", rate(response.written_bytes_per_second, response.written_keys_per_second)),
        ("read", format!("{} keys/s", output::count(response.read_keys_per_second as f64))),
        // Stores report the last index only while the region is changing, so it may be stale.
        (
            "last entry",
            if response.last_index == 0 { String::new() } else { response.last_index.to_string() },
        ),
    ]
}

fn range(response: &ExplainRegionResponse) -> KeyRange {
    let region = response.region.clone().unwrap_or_default();
    KeyRange::new(region.start_key, region.end_key)
}

fn page(response: &ExplainRegionResponse, now: SystemTime) -> String {
    let mut text = String::new();
    let [start, end] = BoundFormat::default().texts(&range(response));
    for (name, value) in properties(response) {
        let value = match name {
            "start" => output::cell_text(&start),
            "end" => output::cell_text(&end),
            _ => value,
        };
        let value = if value.is_empty() { "-" } else { value.as_str() };
        let label = format!("{name:<11}");
        let is_key = matches!(name, "start" | "end");
        let line = if is_key { label + value } else { output::wrapped_after_label(&label, value) };
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{line}");
    }
    let _ = write!(text, "\n{}", replicas::peer_table(response).render(Format::Table));
    let _ = match &response.operator {
        Some(operator) => write!(text, "\n{}", operator::format_steps(operator, now)),
        None => writeln!(text, "\nno operator is running"),
    };
    if !response.lifecycles.is_empty() {
        let _ =
            write!(text, "\n{}", member::table(&response.lifecycles, now).render(Format::Table));
    }
    if !response.decisions.is_empty() {
        let _ = write!(text, "\n{}", decisions(&response.decisions).render(Format::Table));
    }
    text
}

/// Formats plain output: one item per line, with its kind in the first field.
fn lines(response: &ExplainRegionResponse, now: SystemTime) -> String {
    let mut text = String::new();
    for (name, value) in properties(response) {
        let _ = writeln!(text, "{name}\t{}", if value.is_empty() { "-" } else { &value });
    }
    let decoded = BoundFormat::default().cells(&range(response), Format::Plain);
    for (name, cell) in DECODED_COLUMNS.into_iter().zip(decoded) {
        let _ = writeln!(text, "{name}\t{}", output::cell_text(&cell));
    }
    let mut add = |kind: &str, table: &Table| {
        for line in table.render(Format::Plain).lines() {
            let _ = writeln!(text, "{kind}\t{line}");
        }
    };
    add("replica", &replicas::peer_table(response));
    add("operator", &operator::table(response.operator.as_slice(), now));
    add("member", &member::table(&response.lifecycles, now));
    add("decision", &decisions(&response.decisions));
    text
}

/// Converts the response to JSON.
pub fn to_json(response: &ExplainRegionResponse, now: SystemTime) -> Value {
    let property_rows = properties(response).into_iter();
    let mut document: serde_json::Map<String, Value> =
        property_rows.map(|(name, value)| (name.replace(' ', "_"), json!(value))).collect();
    let decoded = BoundFormat::default().cells(&range(response), Format::Json);
    document.extend(DECODED_COLUMNS.map(|name| name.replace(' ', "_")).into_iter().zip(decoded));
    document.insert("replicas".to_owned(), replicas::peer_table(response).to_json());
    document.insert("snapshots".to_owned(), replicas::snapshot_table(response).to_json());
    let operator = response.operator.as_ref().map(operator::to_json);
    document.insert("operator".to_owned(), operator.unwrap_or(Value::Null));
    document.insert("members".to_owned(), member::table(&response.lifecycles, now).to_json());
    document.insert("decisions".to_owned(), decisions(&response.decisions).to_json());
    Value::Object(document)
}

fn decisions(decisions: &[Decision]) -> Table {
    let mut table = Table::new(&["at", "by", "decision"]).with_sentences(&["decision"]);
    for Decision { at_ms, by, what } in decisions {
        table.push(vec![json!(output::utc_time(*at_ms)), json!(by), json!(what)]);
    }
    table
}

#[cfg(test)]
mod tests {
    use quorate_proto::wire::metapb::{Peer, Region, RegionEpoch};
    use quorate_proto::wire::placement::{OperatorStatus, ReplicaStatus};

    use super::*;

    fn response() -> ExplainRegionResponse {
        let peer = |id, store_id| Peer { id, store_id, ..Peer::default() };
        let peers = vec![peer(1, 1), peer(2, 2), peer(3, 3)];
        let replica = |peer: &Peer| ReplicaStatus {
            peer: Some(*peer),
            leader: peer.id == 2,
            store_state: "Up".to_owned(),
            ..ReplicaStatus::default()
        };
        ExplainRegionResponse {
            replicas: peers.iter().map(replica).collect(),
            region: Some(Region {
                id: 17,
                end_key: "m".into(),
                region_epoch: Some(RegionEpoch { conf_ver: 5, version: 3 }),
                peers,
                ..Region::default()
            }),
            target_voters: 3,
            state: "healthy".to_owned(),
            operator: Some(OperatorStatus {
                id: 12,
                region_id: 17,
                kind: "move-replica".to_owned(),
                reason: "balance-region: s1 has 200, s4 none".to_owned(),
                steps: vec!["add learner on s4".to_owned(), "promote s4, demote s1".to_owned()],
                done: 1,
                waits_for: "s4 to catch up".to_owned(),
                ..OperatorStatus::default()
            }),
            decisions: vec![Decision {
                at_ms: 1_000,
                by: "balance-region".to_owned(),
                what: "s1→s4".to_owned(),
            }],
            ..ExplainRegionResponse::default()
        }
    }

    #[test]
    fn table_output_shows_the_operator_and_decisions() {
        let text = render(&response(), Format::Table, SystemTime::UNIX_EPOCH);
        for message in [
            "region     r17\nstate      healthy\nleader     s2\nvoters     3 of 3\n",
            "start      -\nend        m\nepoch      5.3\n",
            "last entry -\n",
            "operator 12 move-replica: balance-region: s1 has 200, s4 none",
            "✔ add learner on s4",
            "→ promote s4, demote s1 (waiting: s4 to catch up)",
            "1970-01-01T00:00:01Z  balance-region  s1→s4",
        ] {
            assert!(text.contains(message), "{message:?} is not in\n{text}");
        }
    }

    #[test]
    fn json_and_plain_output_are_complete() {
        let text = render(&response(), Format::Json, SystemTime::UNIX_EPOCH);
        let document: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(document["replicas"].as_array().unwrap().len(), 3);
        assert_eq!(document["operator"]["steps"][1], "promote s4, demote s1");
        assert_eq!(document["decisions"][0]["by"], "balance-region");
        let plain = render(&response(), Format::Plain, SystemTime::UNIX_EPOCH);
        assert!(plain.contains("\nreplica\tp2\ts2\tvoter\tleader\t"), "{plain}");
        assert!(plain.lines().all(|line| line.contains('\t')), "{plain}");
    }
}
