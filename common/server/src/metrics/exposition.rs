//! The metric families of one scrape, and their encoding in Prometheus's text format.

use prometheus::TextEncoder;
use prometheus::proto::{self, MetricFamily, MetricType};

use super::{BOUNDS_US, DROPPED_AUDIT_LINES, DROPPED_LOG_LINES, LatencyHistogram};
use crate::usage;

/// Collects the metrics of one scrape.
#[derive(Debug, Default)]
pub struct Exposition {
    families: Vec<MetricFamily>,
}

impl Exposition {
    /// Adds a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: impl SampleValue) {
        self.labeled_counter(name, help).sample(&[], value);
    }

    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl SampleValue) {
        self.labeled_gauge(name, help).sample(&[], value);
    }

    /// Adds a counter that has no samples yet.
    pub fn labeled_counter(&mut self, name: &str, help: &str) -> Family<'_> {
        Family(self.add_family(name, help, MetricType::COUNTER))
    }

    /// Adds a gauge that has no samples yet.
    pub fn labeled_gauge(&mut self, name: &str, help: &str) -> Family<'_> {
        Family(self.add_family(name, help, MetricType::GAUGE))
    }

    /// Adds a histogram in seconds without labels. It has samples even while it is empty, so that
    /// the first observation shows as an increase.
    pub fn histogram(&mut self, name: &str, help: &str, histogram: &LatencyHistogram) {
        let mut metric = labeled(&[]);
        metric.set_histogram(read_histogram(histogram));
        self.add_family(name, help, MetricType::HISTOGRAM).mut_metric().push(metric);
    }

    /// Adds a histogram in seconds, with a series for each value of `label`. Empty series are
    /// omitted.
    pub fn labeled_histogram<'a>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        series: impl IntoIterator<Item = (&'a str, &'a LatencyHistogram)>,
    ) {
        let series = series.into_iter().map(|(value, histogram)| ([(label, value)], histogram));
        self.histogram_with_labels(name, help, series);
    }

    /// Like [`Self::labeled_histogram`], with several labels.
    pub fn histogram_with_labels<'a, 'b, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = ([(&'b str, &'b str); N], &'a LatencyHistogram)>,
    ) {
        let family = self.add_family(name, help, MetricType::HISTOGRAM);
        for (labels, histogram) in series {
            let histogram = read_histogram(histogram);
            if histogram.get_sample_count() > 0 {
                let mut metric = labeled(&labels);
                metric.set_histogram(histogram);
                family.mut_metric().push(metric);
            }
        }
    }

    /// Adds the metrics of the process's CPU, memory and log.
    pub fn add_process_metrics(&mut self) {
        let cpu = usage::processor_time().as_secs_f64();
        self.counter("process_cpu_seconds_total", "CPU time used.", cpu);
        if let Some(resident) = usage::resident_bytes() {
            self.gauge("process_resident_memory_bytes", "Resident memory.", resident);
        }
        let mut dropped = self.labeled_counter(
            "quorate_log_dropped_lines_total",
            "Lines dropped because the log was blocked or unwritable: audit, other.",
        );
        dropped.sample(&[("kind", "audit")], DROPPED_AUDIT_LINES.get());
        dropped.sample(&[("kind", "other")], DROPPED_LOG_LINES.get());
    }

    /// Returns the text of the `/metrics` page.
    pub fn finish(self) -> String {
        let mut text = String::new();
        for family in self.families {
            if family.get_metric().is_empty() {
                // The encoder rejects a family without samples, but the page lists every metric.
                let (name, help) = (family.name(), family.help());
                let kind = format!("{:?}", family.get_field_type()).to_lowercase();
                text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
            } else if let Err(error) = TextEncoder::new().encode_utf8(&[family], &mut text) {
                tracing::warn!(%error, "failed to encode a metric");
            }
        }
        text
    }

    fn add_family(&mut self, name: &str, help: &str, kind: MetricType) -> &mut MetricFamily {
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(kind);
        let index = self.families.len();
        self.families.push(family);
        &mut self.families[index]
    }
}

/// A counter or gauge with one sample for each combination of label values.
#[derive(Debug)]
pub struct Family<'a>(&'a mut MetricFamily);

impl Family<'_> {
    /// Adds a sample with these label names and values.
    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl SampleValue) {
        let mut metric = labeled(labels);
        if self.0.get_field_type() == MetricType::COUNTER {
            let mut counter = proto::Counter::default();
            counter.set_value(value.to_f64());
            metric.set_counter(counter);
        } else {
            let mut gauge = proto::Gauge::default();
            gauge.set_value(value.to_f64());
            metric.set_gauge(gauge);
        }
        self.0.mut_metric().push(metric);
    }
}

/// A number that can be exported. Prometheus stores every sample as an `f64`.
pub trait SampleValue {
    /// Converts the number, rounding integers above 2^53.
    fn to_f64(self) -> f64;
}

macro_rules! sample_values {
    ($($type:ty),+) => {
        $(impl SampleValue for $type {
            fn to_f64(self) -> f64 {
                self as f64
            }
        })+
    };
}

sample_values!(u8, u32, u64, usize, f64);

fn labeled(labels: &[(&str, &str)]) -> proto::Metric {
    let pairs = labels.iter().map(|(name, value)| {
        let mut pair = proto::LabelPair::default();
        pair.set_name((*name).to_owned());
        pair.set_value((*value).to_owned());
        pair
    });
    proto::Metric::from_label(pairs.collect())
}

fn read_histogram(histogram: &LatencyHistogram) -> proto::Histogram {
    let (mut buckets, mut count) = (Vec::new(), 0);
    for (counter, bound_us) in histogram.buckets.iter().zip(BOUNDS_US) {
        count += counter.get();
        let mut bucket = proto::Bucket::default();
        bucket.set_upper_bound(bound_us as f64 / 1e6);
        bucket.set_cumulative_count(count);
        buckets.push(bucket);
    }
    let mut result = proto::Histogram::default();
    result.set_bucket(buckets);
    // The encoder derives the `+Inf` bucket from the total.
    result.set_sample_count(count + histogram.buckets[BOUNDS_US.len()].get());
    result.set_sample_sum(histogram.sum_ns.get() as f64 / 1e9);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_keep_their_order() {
        let mut page = Exposition::default();
        page.labeled_gauge("a", "Help.").sample(&[("c", "x\"} 1\n\\"), ("b", "d")], 2_u64);
        let sample = "a{c=\"x\\\"} 1\\n\\\\\",b=\"d\"} 2\n";
        assert_eq!(page.finish(), format!("# HELP a Help.\n# TYPE a gauge\n{sample}"));
    }

    #[test]
    fn a_family_without_samples_is_listed() {
        let mut page = Exposition::default();
        page.labeled_histogram("a", "Help.", "kind", [("idle", &LatencyHistogram::default())]);
        assert_eq!(page.finish(), "# HELP a Help.\n# TYPE a histogram\n");
    }

    #[test]
    fn process_metrics_report_memory_and_cpu_time() {
        let mut page = Exposition::default();
        page.add_process_metrics();
        let page = page.finish();
        for name in ["process_cpu_seconds_total ", "process_resident_memory_bytes "] {
            let value = page.lines().find_map(|line| line.strip_prefix(name));
            assert!(value.is_some_and(|value| value.parse().is_ok_and(|v: f64| v > 0.0)), "{page}");
        }
    }
}
