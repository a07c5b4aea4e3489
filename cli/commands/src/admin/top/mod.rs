//! `quorate top`: a live view of stores, regions and their load. Prints once without a terminal.
//!
//! Sampling is independent of drawing, so the keyboard works and the last figures stay visible
//! while placement is unresponsive.

mod sample;
mod view;

use std::io::{self, Write as _};
use std::pin::pin;
use std::time::{Duration, SystemTime};

use crossterm::event::{self, Event, KeyCode, KeyModifiers};
use crossterm::style::{Print, PrintStyledContent};
use crossterm::terminal::{BeginSynchronizedUpdate, Clear, ClearType, EndSynchronizedUpdate};
use crossterm::{cursor, queue};
use futures::{StreamExt as _, stream};
use tokio::sync::mpsc;

use self::sample::{TopOrder, TopSampler};
use self::view::TopView;
use super::common::AdminArgs;
use crate::exit::CliResult;
use crate::output::{self, Format};
use crate::terminal::{self, TerminalGuard};

/// Regions sampled per refresh, in addition to the busiest ones.
const REGIONS_PER_REFRESH: usize = 256;

/// Shows stores and regions.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Keys: q quits; l, r, w, s and k sort by load, reads, writes, size and key; arrows, Page Up, Page Down, \
Home and End scroll. Rates are in keys per second; a store's rates cover the regions that it leads.")]
pub struct TopArgs {
    /// Refresh interval in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 1,
          value_parser = crate::duration::seconds::<u64>(1..=3600))]
    interval: u64,
    /// Sort order of the regions
    #[arg(long, value_name = "BY", value_enum, default_value = "load")]
    sort: TopOrder,
    /// Print once and exit; implied without a terminal or with -o json
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Runs the command.
///
/// # Errors
/// The first sample fails, or the terminal is closed.
pub async fn top(args: &TopArgs) -> CliResult {
    let mut sampler = TopSampler::new(args.common.connection.job_placement_client().await?);
    let format = args.common.output_args.format();
    if args.once || format != Format::Table || !terminal::is_interactive() {
        let mut view = TopView::new(sampler.sample(usize::MAX).await?, args.sort);
        return output::emit(&view.report(format, SystemTime::now()));
    }
    let mut view = TopView::new(sampler.sample(REGIONS_PER_REFRESH).await?, args.sort);
    let mut samples = pin!(stream::unfold(sampler, |mut sampler| async {
        tokio::time::sleep(Duration::from_secs(args.interval)).await;
        Some((sampler.sample(REGIONS_PER_REFRESH).await, sampler))
    }));
    let mut exit_signal = pin!(terminal::exit_signal()?);
    let _guard = TerminalGuard::full_screen().map_err(terminal::failure)?;
    let (sender, mut events) = mpsc::channel(16);
    std::thread::spawn(move || while sender.blocking_send(event::read()).is_ok() {});
    loop {
        draw(&mut view).map_err(terminal::failure)?;
        tokio::select! {
            () = &mut exit_signal => return Ok(()),
            Some(sample) = samples.next() => view.update(sample.map_err(|error| error.to_string())),
            Some(event) = events.recv() => {
                let Event::Key(key) = event.map_err(terminal::failure)? else { continue };
                match (key.code, key.modifiers.contains(KeyModifiers::CONTROL)) {
                    (KeyCode::Char('q') | KeyCode::Esc, _) | (KeyCode::Char('c' | 'd'), true) => return Ok(()),
                    (code, false) => view.on_key(code),
                    (_, true) => {}
                }
            }
        }
    }
}

/// Draws a frame with a single write, to avoid flicker.
fn draw(view: &mut TopView) -> io::Result<()> {
    let size = crossterm::terminal::size().ok().filter(|(width, height)| *width > 0 && *height > 0);
    let (width, height) = size.unwrap_or((80, 24));
    let mut frame = Vec::new();
    queue!(frame, BeginSynchronizedUpdate)?;
    for (row, line) in (0..height).zip(view.frame(width.into(), height.into(), SystemTime::now())) {
        queue!(frame, cursor::MoveTo(0, row), Clear(ClearType::UntilNewLine))?;
        if terminal::has_colours() {
            queue!(frame, PrintStyledContent(line))?;
        } else {
            queue!(frame, Print(line.content()))?;
        }
    }
    queue!(frame, EndSynchronizedUpdate)?;
    let mut stdout = io::stdout().lock();
    stdout.write_all(&frame).and_then(|()| stdout.flush())
}
