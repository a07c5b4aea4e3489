//! The shell's line editor: history, hints, and completion of commands, flags and the cluster's
//! keys.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::Duration;

use bytes::Bytes;
use clap::{Arg, Command};
use crossterm::style::Stylize as _;
use quorate_client::{Client, IntoKeyRange as _, prefix};
use quorate_proto::{KeyRange, key};
use reedline::{
    ColumnarMenu, Completer, CompletionResult, DefaultHinter, DefaultPrompt, DefaultPromptSegment,
    EditCommand, EditMode, Emacs, FileBackedHistory, Hinter, History, KeyCode, KeyModifiers,
    MenuBuilder as _, PromptEditMode, Reedline, ReedlineEvent, ReedlineMenu, ReedlineRawEvent,
    Signal, SimpleMatchHighlighter, Span, Suggestion,
};
use tokio::runtime::Handle;

use super::syntax;
use crate::cluster::find;
use crate::exit::CliResult;
use crate::kv::{kind::KvKind, view::ReadView, words};
use crate::{output, terminal};

/// Maximum number of history lines.
const HISTORY: usize = 1_000;
/// Maximum number of keys that Tab offers.
const MAX_COMPLETIONS: usize = 40;
/// Timeout for fetching key completions.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(2);
const MENU: &str = "completions";

/// Creates an editor. It must not be used on the runtime's thread.
pub(super) fn new(client: Client) -> Reedline {
    let mut keys = reedline::default_emacs_keybindings();
    let tab = vec![ReedlineEvent::Menu(MENU.to_owned()), ReedlineEvent::MenuNext];
    keys.add_binding(KeyModifiers::NONE, KeyCode::Tab, ReedlineEvent::UntilFound(tab));
    keys.add_binding(KeyModifiers::SHIFT, KeyCode::BackTab, ReedlineEvent::MenuPrevious);
    let history = history().unwrap_or_else(|error| {
        output::note(&format!("cannot save the history: {error}; check XDG_STATE_HOME"));
        FileBackedHistory::default()
    });
    let menu = ColumnarMenu::default().with_name(MENU).with_marker("> ");
    let grammar = syntax::grammar();
    let runtime = Handle::current();
    let hinter = ShellHinter { grammar: grammar.clone(), history_hinter: DefaultHinter::default() };
    let editor = Reedline::create()
        .with_history(Box::new(history))
        .with_history_exclusion_prefix(Some(" ".to_owned()))
        .with_completer(Box::new(ShellCompleter { grammar, client, runtime }))
        .with_menu(ReedlineMenu::EngineCompleter(Box::new(menu)))
        .with_quick_completions(true)
        .with_partial_completions(true)
        .with_edit_mode(Box::new(ShellKeys(Emacs::new(keys))))
        .with_highlighter(Box::new(SimpleMatchHighlighter::default()))
        .with_ansi_colors(terminal::has_colours());
    editor.with_hinter(Box::new(hinter)).use_bracketed_paste(true)
}

/// Waits for a line.
pub(super) fn read(editor: &mut Reedline, prompt: &str) -> io::Result<Signal> {
    let name = DefaultPromptSegment::Basic(prompt.to_owned());
    let read = editor.read_line(&DefaultPrompt::new(name, DefaultPromptSegment::Empty));
    // Save immediately, so that a kill loses nothing. Still run the command if the disk is full.
    let _ = editor.sync_history();
    read
}

/// Returns whether the terminal has sent more than was read.
pub(super) fn has_input() -> bool {
    crossterm::event::poll(Duration::ZERO).unwrap_or(false)
}

fn history() -> io::Result<FileBackedHistory> {
    let dir = find::state_dir().ok_or_else(|| io::Error::other("there is no home directory"))?;
    fs::create_dir_all(&dir)?;
    let path = dir.join("history");
    // The history contains values, so keep it private.
    File::options().append(true).create(true).mode(0o600).open(&path)?;
    FileBackedHistory::with_file(HISTORY, path).map_err(io::Error::other)
}

/// Emacs key bindings in which typing closes the menu, which would otherwise capture Enter.
struct ShellKeys(Emacs);

impl EditMode for ShellKeys {
    fn parse_event(&mut self, event: ReedlineRawEvent) -> ReedlineEvent {
        match self.0.parse_event(event) {
            ReedlineEvent::Edit(edits) if matches!(edits[..], [EditCommand::InsertChar(_)]) => {
                let insert = ReedlineEvent::Edit(edits);
                let close_menu = ReedlineEvent::Multiple(vec![ReedlineEvent::Esc, insert.clone()]);
                // The history search ignores `Multiple`, and takes the second event.
                ReedlineEvent::UntilFound(vec![close_menu, insert])
            }
            other => other,
        }
    }
    fn edit_mode(&self) -> PromptEditMode {
        self.0.edit_mode()
    }
}

/// Shows a hint after the cursor: the rest of a history line, or else the remaining argument names.
struct ShellHinter {
    grammar: Command,
    history_hinter: DefaultHinter,
}

impl Hinter for ShellHinter {
    fn handle(
        &mut self,
        line: &str,
        at: usize,
        history: &dyn History,
        colours: bool,
        cwd: &str,
    ) -> String {
        let names = || syntax::hint(&self.grammar, line).unwrap_or_default();
        // Without colours, a history hint would look like typed text.
        if !colours {
            return names();
        }
        let history_hint = self.history_hinter.handle(line, at, history, false, cwd);
        if history_hint.is_empty() { names() } else { history_hint }.dim().to_string()
    }
    fn complete_hint(&self) -> String {
        self.history_hinter.complete_hint()
    }
    fn next_hint_token(&self) -> String {
        self.history_hinter.next_hint_token()
    }
}

struct ShellCompleter {
    grammar: Command,
    client: Client,
    runtime: Handle,
}

impl Completer for ShellCompleter {
    fn complete(&mut self, line: &str, at: usize) -> CompletionResult {
        let line = line.get(..at).unwrap_or(line);
        let (before, partial) = line.split_at(line.rfind(' ').map_or(0, |space| space + 1));
        let suggestion = |value: String| Suggestion {
            append_whitespace: !value.as_bytes().last().is_some_and(is_separator),
            span: Span::new(before.len(), line.len()),
            value,
            ..Suggestion::default()
        };
        let completions = self.completions(before, partial).filter(|it| !it.is_empty());
        CompletionResult::fresh(match completions {
            Some(completions) => completions.into_iter().map(suggestion).collect(),
            // Suggest the unchanged word, so that no empty menu opens.
            None => vec![Suggestion { append_whitespace: false, ..suggestion(partial.to_owned()) }],
        })
    }
}

impl ShellCompleter {
    fn completions(&self, before: &str, partial: &str) -> Option<Vec<String>> {
        let words = words::split(before)?;
        let mut completions: Vec<String> = if words.is_empty() || words == ["help"] {
            self.grammar.get_subcommands().map(|command| command.get_name().to_owned()).collect()
        } else {
            let (command, arguments) = syntax::expected_arguments(&self.grammar, &words)?;
            match arguments.first().filter(|_| !partial.starts_with('-')) {
                Some(arg)
                    if ["key", "start", "end", "prefix", "from_key"]
                        .contains(&arg.get_id().as_str()) =>
                {
                    let is_txn = words.iter().any(|word| word == "--txn");
                    let kind = if is_txn { KvKind::Transactional } else { KvKind::implied() };
                    let keys = self.keys(kind, key::parse(partial).ok()?.into());
                    let keys = async { tokio::time::timeout(COMPLETION_TIMEOUT, keys).await };
                    return self.runtime.block_on(keys).ok()?.ok();
                }
                Some(arg) => {
                    arg.get_possible_values().iter().map(|value| value.get_name().into()).collect()
                }
                None => {
                    let flags = command.get_arguments().filter_map(Arg::get_long);
                    flags.map(|long| format!("--{long}")).collect()
                }
            }
        };
        completions.retain(|completion| completion.starts_with(partial));
        Some(completions)
    }

    /// Returns the keys with this prefix, each cut after its next separator, like path completion.
    async fn keys(&self, kind: KvKind, partial: Bytes) -> CliResult<Vec<String>> {
        let view = ReadView::newest(&self.client, kind).await?;
        let KeyRange { mut start, end } = prefix(partial.clone()).into_key_range();
        let dir = |key: &Bytes| {
            let at = key.iter().skip(partial.len()).position(is_separator)?;
            Some(key.slice(..=partial.len() + at))
        };
        let completion = |key: &Bytes| syntax::escape_key(dir(key).as_ref().unwrap_or(key));
        let mut completions = Vec::new();
        while completions.len() < MAX_COMPLETIONS - 1 {
            let Some(key) = view.first_key(KeyRange { start, end: end.clone() }).await? else {
                return Ok(completions);
            };
            completions.push(completion(&key));
            start = match dir(&key) {
                Some(dir) => prefix(dir).into_key_range().end,
                None => [key.as_ref(), &[0]].concat().into(),
            };
        }
        // Tab inserts the common prefix of the completions. Include the last matching key, so that
        // this prefix is shared by all matching keys even though the list is truncated.
        completions.extend(
            view.scan(KeyRange { start, end }, 1, true)
                .await?
                .iter()
                .map(|(key, _)| completion(key)),
        );
        Ok(completions)
    }
}

fn is_separator(byte: &u8) -> bool {
    b"/:".contains(byte)
}
