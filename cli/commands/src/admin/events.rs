//! `quorate events`: lists or follows cluster events.
//!
//! Placement retains the most recent events. If the stream breaks, `--follow` resumes at the next
//! leader after the last sequence number received, so no retained event is missed or duplicated.

use std::time::{Duration, Instant};

use quorate_client::PlacementClient;
use quorate_proto::phrase::Subject;
pub use quorate_proto::wire::placement::Event;
use quorate_proto::wire::placement::EventsRequest;
use serde_json::{Value, json};

use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::names::Names;
use crate::output::{self, Format, Table};

/// The number of past events that a terminal gets without `--limit`.
const FIRST_PAGE: u32 = 100;
/// Delay before reconnecting.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of consecutive reconnects without an event.
const MAX_RECONNECTS: u32 = 20;
/// The time for which a follower reuses the names, which can pass to other nodes.
const NAMES_TTL: Duration = Duration::from_secs(1);

/// Lists events.
#[derive(Clone, Debug, clap::Args)]
pub struct EventsArgs {
    /// Keep printing new events as they occur
    #[arg(short, long)]
    follow: bool,
    /// Maximum number of past events to show (the most recent ones) [default: 100 on a terminal,
    /// else all]
    #[arg(long, value_name = "COUNT")]
    limit: Option<u32>,
    #[command(flatten)]
    output_args: output::OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond.
pub async fn events(args: &EventsArgs) -> CliResult {
    let placement = args.connection.placement_client().await?;
    let format = args.output_args.format();
    let limit = args.limit.or_else(|| output::default_limit(FIRST_PAGE));
    // In a request, 0 stands for all events.
    let limit = limit.map_or(0, |limit| limit.max(1));
    let request = EventsRequest { follow: args.follow, after: 0, limit };
    if args.follow {
        // Print one line per event in every output format.
        let show = |event: &Event| output::emit(&line(event, format)).map(|()| true);
        return follow(&placement.until(None), request, format, show).await;
    }
    let events = fetch_retained(&placement, request).await?;
    let names = names_for(&placement, format).await;
    let mut table = Table::new(&["at", "severity", "event", "what"]).with_sentences(&["what"]);
    events.iter().for_each(|event| table.push(row(&named(event, &names))));
    output::emit(&match format {
        Format::Json => format!("{}\n", Value::Array(events.iter().map(to_json).collect())),
        Format::Table | Format::Plain => table.render(format),
    })
}

/// Fetches the names to show. Programs get the ids that they know, as do people if this fails.
async fn names_for(placement: &PlacementClient, format: Format) -> Names {
    match format {
        Format::Table => Names::fetch(placement).await.unwrap_or_default(),
        Format::Plain | Format::Json => Names::default(),
    }
}

/// Returns an event whose text has nodes under their names.
pub fn named(event: &Event, names: &Names) -> Event {
    match event.kind.as_str() {
        // This event says which id belongs to which node.
        "node-joined" => event.clone(),
        _ => Event { text: names.render(&event.text, &event.mentions), ..event.clone() },
    }
}

/// Returns the events that placement has retained, oldest first.
pub async fn fetch_retained(
    placement: &PlacementClient,
    request: EventsRequest,
) -> CliResult<Vec<Event>> {
    let mut events = Vec::new();
    let mut stream = placement.events(request).await?;
    loop {
        let next = tokio::time::timeout_at(placement.deadline().into(), stream.message()).await;
        match next.map_err(stream_error)?.map_err(stream_error)? {
            Some(event) => events.push(event),
            None => return Ok(events),
        }
    }
}

fn stream_error(status: impl std::fmt::Display) -> CliFailure {
    CliFailure::unavailable(format!("placement's event stream failed: {status}; try again"))
}

/// Passes each event, with its text for `format`, to `on_event` until it returns false.
///
/// # Errors
/// Placement stops responding, or `on_event` fails.
pub async fn follow(
    placement: &PlacementClient,
    mut request: EventsRequest,
    format: Format,
    mut on_event: impl FnMut(&Event) -> CliResult<bool>,
) -> CliResult {
    let mut attempts = 0;
    let (mut names, mut names_expire) = (Names::default(), Instant::now());
    loop {
        let mut stream = placement.events(request).await?;
        let end_reason = loop {
            match stream.message().await {
                Ok(Some(event)) => {
                    // Skip events that were already received.
                    if event.sequence <= request.after {
                        continue;
                    }
                    attempts = 0;
                    request.after = event.sequence;
                    if Instant::now() >= names_expire {
                        names = names_for(placement, format).await;
                        names_expire = Instant::now() + NAMES_TTL;
                    }
                    if !on_event(&named(&event, &names))? {
                        return Ok(());
                    }
                }
                Ok(None) => break "the serving member closed the stream".to_owned(),
                Err(status) => break status.message().to_owned(),
            }
        };
        // After a reconnect, fetch all missed events, without a limit.
        request.limit = 0;
        attempts += 1;
        if attempts >= MAX_RECONNECTS {
            return Err(stream_error(end_reason));
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Formats an event as one line.
pub(super) fn line(event: &Event, format: Format) -> String {
    match format {
        Format::Json => format!("{}\n", to_json(event)),
        Format::Plain => {
            let mut table = Table::new(&["at", "severity", "event", "what"]);
            table.push(row(event));
            table.render(Format::Plain)
        }
        Format::Table => {
            let Event { at_ms, severity, kind, text, .. } = event;
            let label = format!("{}  {severity:<8}  {kind:<18}  ", output::utc_time(*at_ms));
            output::wrapped_after_label(&label, text) + "\n"
        }
    }
}

fn row(event: &Event) -> Vec<Value> {
    vec![
        json!(output::utc_time(event.at_ms)),
        json!(event.severity),
        json!(event.kind),
        json!(event.text),
    ]
}

/// Converts an event to JSON.
pub fn to_json(event: &Event) -> Value {
    json!({
        "sequence": event.sequence,
        "at": output::utc_time(event.at_ms),
        "severity": event.severity,
        "event": event.kind,
        "what": event.text,
        "subjects": event.mentions.iter().map(|it| Subject::from(it).to_string()).collect::<Value>(),
        "region": if event.region_id == 0 { Value::Null } else { json!(format!("r{}", event.region_id)) },
        "node": if event.node_id == 0 { Value::Null } else { json!(event.node_id) },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_one_line_in_every_format() {
        let event = Event {
            sequence: 7,
            at_ms: 1_000,
            severity: "info".to_owned(),
            kind: "member-ready".to_owned(),
            text: "r7 s4 ready, waiting for a partner".to_owned(),
            region_id: 7,
            node_id: 4,
            ..Event::default()
        };
        assert_eq!(
            line(&event, Format::Plain),
            "1970-01-01T00:00:01Z\tinfo\tmember-ready\tr7 s4 ready, waiting for a partner\n"
        );
        assert_eq!(
            line(&event, Format::Table),
            "1970-01-01T00:00:01Z  info      member-ready        r7 s4 ready, waiting for a partner\n"
        );
        let parsed: Option<Value> = serde_json::from_str(&line(&event, Format::Json)).ok();
        let field = |name: &str| parsed.as_ref().map(|parsed| parsed[name].clone());
        assert_eq!((field("region"), field("sequence")), (Some(json!("r7")), Some(json!(7))));
    }
}
