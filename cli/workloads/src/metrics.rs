//! Reads counters from a process's metrics.

/// Sums a metric over all its labels in a page of Prometheus text. A `name` that includes
/// the labels selects one sample.
pub(crate) fn counter(page: &str, name: &str) -> Option<f64> {
    let values: Vec<f64> = page
        .lines()
        .filter_map(|line| {
            let rest = line.strip_prefix(name)?;
            let rest = if rest.starts_with('{') { rest.split_once('}')?.1 } else { rest };
            rest.strip_prefix(' ')?.split_whitespace().next()?.parse().ok()
        })
        .collect();
    (!values.is_empty()).then(|| values.iter().sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_summed_over_labels_and_matched_by_their_whole_name() {
        let page =
            "# HELP syncs x\nsyncs{plane=\"a b\"} 3\nsyncs{plane=\"c\"} 4.5\nsyncs_total 9\n";
        assert_eq!(counter(page, "syncs"), Some(7.5));
        assert_eq!(counter(page, "syncs_total"), Some(9.0));
        assert_eq!(counter(page, "sync"), None);
    }
}
