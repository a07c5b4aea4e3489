//! Explains why a history is not linearizable.
//!
//! The violation shows at the end of a prefix that may be long, so every list is truncated to its
//! last [`SHOWN`] operations and states its full length.

use std::collections::HashSet;
use std::fmt::Write;

use super::{Model, OperationOf};

/// Maximum number of operations shown per list.
const SHOWN: usize = 8;

/// Explains why operation `stuck` cannot be *placed* (linearized) after the partial linearization
/// `prefix`. Both are indices into `ops`.
pub(super) fn explain<M: Model>(
    model: &M,
    ops: &[OperationOf<M>],
    prefix: &[usize],
    stuck: usize,
) -> String {
    let mut state = model.initial();
    for &i in prefix {
        let op = &ops[i];
        state = model
            .step(&state, &op.input, op.output.as_ref())
            .expect("the model rejected an operation that the search had linearized");
    }

    let mut text = format!("cannot be linearized: {}\n", line(model, &ops[stuck]));
    list(&mut text, model, ops, "longest linearizable prefix", prefix);
    // Writing to a string cannot fail.
    let _ = writeln!(text, "leaves the state: {}", model.describe_state(&state));

    let placed: HashSet<usize> = prefix.iter().copied().collect();
    let mut open: Vec<usize> = (0..ops.len())
        .filter(|i| *i != stuck && !placed.contains(i) && ops[*i].invoke <= ops[stuck].ret)
        .collect();
    open.sort_by_key(|&i| ops[i].invoke);
    list(&mut text, model, ops, "overlapping it, and not placed", &open);
    text
}

fn list<M: Model>(
    text: &mut String,
    model: &M,
    ops: &[OperationOf<M>],
    title: &str,
    indices: &[usize],
) {
    let skipped = indices.len().saturating_sub(SHOWN);
    let _ = match (indices.len(), skipped) {
        (0, _) => writeln!(text, "{title}: none"),
        (all, 0) => writeln!(text, "{title} ({all}):"),
        (all, _) => writeln!(text, "{title} (the last {SHOWN} of {all}):"),
    };
    for &i in &indices[skipped..] {
        let _ = writeln!(text, "  {}", line(model, &ops[i]));
    }
}

fn line<M: Model>(model: &M, op: &OperationOf<M>) -> String {
    let what = model.describe(&op.input, op.output.as_ref());
    match op.output {
        Some(_) => format!("[{}..{}] client {}: {what}", op.invoke, op.ret, op.client),
        None => format!("[{}..] client {}: {what}", op.invoke, op.client),
    }
}
