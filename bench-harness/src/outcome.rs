//! The results of a run, as they are printed, written as JSON and drawn. Knows no sockets.

use hdrhistogram::{Counter, Histogram};
use serde::{Deserialize, Serialize};

/// A latency distribution in microseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Latency {
    pub mean_us: f64,
    pub min_us: u64,
    pub p50_us: u64,
    pub p95_us: u64,
    pub p99_us: u64,
    pub p999_us: u64,
    pub p9999_us: u64,
    pub max_us: u64,
}

impl Latency {
    /// The figures of a histogram of microseconds.
    pub fn of<C: Counter>(histogram: &Histogram<C>) -> Latency {
        let at = |quantile| histogram.value_at_quantile(quantile);
        Latency {
            mean_us: histogram.mean(),
            min_us: histogram.min(),
            p50_us: at(0.5),
            p95_us: at(0.95),
            p99_us: at(0.99),
            p999_us: at(0.999),
            p9999_us: at(0.9999),
            max_us: histogram.max(),
        }
    }
}

/// One second of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SecondOutcome {
    /// Number of the second, counted from the end of the warm-up.
    pub second: u64,
    /// Length of the part that belongs to the run, seconds: below 1 for the last one.
    pub length_s: f64,
    /// Operations that ended in it.
    pub operations: u64,
    pub latency: Latency,
}

/// The results of one operation of a workload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OperationOutcome {
    /// Its name.
    pub name: String,
    /// Number of operations.
    pub operations: u64,
    pub latency: Latency,
}

/// Points of a latency distribution: quantile and microseconds.
pub type Curve = Vec<(f64, u64)>;

/// The results of one test on one server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// The test's name.
    pub test: String,
    /// The server.
    pub endpoint: String,
    /// Start of the run, milliseconds since the epoch.
    pub started_unix_ms: u64,
    /// Duration without the warm-up, seconds.
    pub seconds: f64,
    /// Number of answered operations, including errors.
    pub operations: u64,
    /// Number of error replies and wrong replies.
    pub errors: u64,
    /// Description of the first error.
    pub first_error: Option<String>,
    /// Number of replies that never came.
    pub unanswered: u64,
    /// CPU time of the load generator, microseconds per operation.
    pub client_cpu_us: f64,
    /// Latencies of all operations.
    pub latency: Latency,
    /// Results by operation, if the workload has several.
    pub by_operation: Vec<OperationOutcome>,
    /// The latency distribution.
    pub curve: Curve,
    /// Results of each second.
    pub series: Vec<SecondOutcome>,
}

impl Outcome {
    /// Operations per second.
    pub fn throughput(&self) -> f64 {
        self.operations as f64 / self.seconds.max(1e-9)
    }

    /// Whether every reply came and was right.
    pub fn is_right(&self) -> bool {
        self.errors == 0 && self.unanswered == 0
    }
}

/// Points of the latency curve, denser towards the high percentiles.
pub fn curve(histogram: &Histogram<u64>) -> Curve {
    if histogram.is_empty() {
        return Vec::new();
    }
    histogram
        .iter_quantiles(8)
        .map(|point| (point.quantile_iterated_to(), point.value_iterated_to()))
        .collect()
}

/// One run on one server in a comparison.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Turn {
    /// Results of the run.
    pub outcome: Outcome,
    /// CPU time of the server, microseconds per operation; `None` if its pid is unknown.
    pub server_cpu_us: Option<f64>,
    /// Bytes that the server wrote to disk, per operation.
    pub written_bytes: Option<f64>,
    /// CPU time used by other processes, as a fraction of the whole machine.
    pub foreign_cpu: f64,
}

/// A figure of one server divided by the first server's, over all rounds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ratio {
    /// Median of the rounds.
    pub median: f64,
    /// Minimum and maximum of the rounds.
    pub range: (f64, f64),
}

/// One server in one test of a comparison.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Side {
    /// Name of the server.
    pub endpoint: String,
    /// Its runs.
    pub turns: Vec<Turn>,
    /// Latency distribution of all its runs.
    pub curve: Curve,
    /// CPU time per operation, relative to the first server.
    pub cpu_ratio: Option<Ratio>,
    /// Throughput, relative to the first server.
    pub throughput_ratio: Option<Ratio>,
}

/// The results of one test of a comparison.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Compared {
    /// The test's name.
    pub test: String,
    /// The results of each server.
    pub sides: Vec<Side>,
    /// Which of `--rates` this is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<f64>,
}

impl Compared {
    pub fn title(&self) -> String {
        title(&self.test, self.rate)
    }
}

pub fn title(test: &str, rate: Option<f64>) -> String {
    rate.map_or_else(|| test.to_owned(), |rate| format!("{test} {rate}/s"))
}

/// The file format of `--json`, which `report` reads.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Results {
    /// `haypile bench`.
    Run {
        /// The command line.
        command: String,
        /// The results of each test.
        outcomes: Vec<Outcome>,
    },
    /// `haypile bench compare`.
    Comparison {
        /// The command line.
        command: String,
        /// The results of each test.
        tests: Vec<Compared>,
    },
}

/// The median; 0 if there are no figures.
pub fn median(mut figures: Vec<f64>) -> f64 {
    if figures.is_empty() {
        return 0.0;
    }
    figures.sort_by(f64::total_cmp);
    let middle = figures.len() / 2;
    if figures.len() % 2 == 1 { figures[middle] } else { f64::midpoint(figures[middle - 1], figures[middle]) }
}

impl Ratio {
    /// Divides the figures of the same rounds; `None` if one is missing, or the base is 0.
    pub fn of(figures: &[Option<f64>], base: &[Option<f64>]) -> Option<Ratio> {
        let pairs =
            figures.iter().zip(base).map(|(figure, base)| Some((*figure)? / (*base).filter(|b| *b > 0.0)?));
        let ratios: Vec<f64> = pairs.collect::<Option<_>>()?;
        let range = ratios.iter().fold((f64::INFINITY, 0.0_f64), |(low, high), &r| (low.min(r), high.max(r)));
        (!ratios.is_empty()).then(|| Ratio { median: median(ratios), range })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_of_rounds_not_of_medians() {
        let ratio =
            Ratio::of(&[Some(2.0), Some(8.0), Some(3.0)], &[Some(1.0), Some(8.0), Some(1.0)]).unwrap();
        assert_eq!((ratio.median, ratio.range), (2.0, (1.0, 3.0)));
        assert!(Ratio::of(&[None], &[Some(1.0)]).is_none());
        assert!(Ratio::of(&[Some(1.0)], &[Some(0.0)]).is_none());
    }

    #[test]
    fn the_median_of_an_even_number_lies_between() {
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
    }
}
