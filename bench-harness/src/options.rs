//! The load generator's command line.

use crate::keys::Distribution;
use clap::{Args, Parser, Subcommand};
use dial::access::{Access, Named};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

/// Puts load on a server, and reports throughput and latency.
#[derive(Parser)]
#[command(bin_name = "haypile bench", disable_help_flag = true, args_conflicts_with_subcommands = true)]
pub struct Options {
    /// Print this help.
    #[arg(long, action = clap::ArgAction::Help, global = true)]
    help: Option<bool>,
    #[command(subcommand)]
    pub action: Option<Action>,
    #[command(flatten)]
    pub target: Named,
    #[command(flatten)]
    pub load: Load,
    #[command(flatten)]
    pub output: Output,
    /// A command of your own instead of tests; __rand_int__, __same_int__, __below_N__, __element__ and __data__ are
    /// filled in. Commands joined by __then__ are one operation. Among operations joined by __or__, one is chosen at
    /// random.
    #[arg(last = true)]
    pub command: Vec<String>,
}

/// Other actions than a run.
#[derive(Subcommand)]
pub enum Action {
    /// Run the same tests on several servers in turn, and compare CPU and throughput with the first.
    Compare(Box<Compare>),
    /// Draw one run or comparison as an HTML page.
    Report {
        /// File that --json has written.
        json: PathBuf,
        /// The page to write. If it ends in .svg, only the charts of `compare --rates` are written, as one picture.
        html: PathBuf,
    },
}

/// `haypile bench compare`.
#[derive(Args)]
pub struct Compare {
    /// The servers, as name=host:port or name=host:port@pid; a URL may replace host:port. Each server is compared with
    /// the first server. A local server is asked for its pid if none is given.
    #[arg(required = true, num_args = 2..)]
    pub endpoints: Vec<String>,
    /// Number of runs on each server.
    #[arg(long, default_value_t = 5)]
    pub rounds: usize,
    /// Run each test at these fixed rates, separated by commas, as with --rate. `report` plots latency by rate.
    #[arg(long, value_delimiter = ',', value_parser = rate, conflicts_with = "rate")]
    pub rates: Vec<f64>,
    #[command(flatten)]
    pub access: Access,
    #[command(flatten)]
    pub load: Load,
    #[command(flatten)]
    pub output: Output,
    /// A command of your own instead of tests, as in a single run.
    #[arg(last = true)]
    pub command: Vec<String>,
}

/// The load.
#[derive(Args, Clone)]
pub struct Load {
    /// Tests, separated by commas; see `--list`.
    #[arg(short = 't', long = "tests", value_delimiter = ',', default_value = "set,get")]
    pub tests: Vec<String>,
    /// List the names of all tests.
    #[arg(long)]
    pub list: bool,
    /// Number of connections, all threads together.
    #[arg(short = 'c', long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub connections: u32,
    /// Number of operations, unless --seconds is given. The test `load` instead writes each key once.
    #[arg(short = 'n', long, default_value_t = 100_000)]
    pub requests: u64,
    /// Duration of the run in seconds, instead of a number of operations.
    #[arg(long, value_parser = seconds)]
    pub seconds: Option<f64>,
    /// Seconds at the start that are not counted.
    #[arg(long, default_value_t = 0.0, value_parser = seconds)]
    pub warm_up_s: f64,
    /// Number of operations that a connection sends at once.
    #[arg(short = 'P', long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub pipeline: u32,
    /// Operations per second, all threads together, sent whether the server keeps up or not (open loop).
    /// Latency counts from the time at which an operation was due. Without this option, each connection waits
    /// for its replies (closed loop).
    #[arg(long, value_parser = rate)]
    pub rate: Option<f64>,
    /// Number of threads that generate load.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub threads: u32,
    /// Number of keys.
    #[arg(short = 'r', long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000_000))]
    pub keyspace: u64,
    /// Distribution of the keys [default: that of the test, or uniform].
    #[arg(long, value_enum)]
    pub keys: Option<Distribution>,
    /// Length of a key's name in bytes.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(8..=60_000))]
    pub key_bytes: u32,
    /// Length of values in bytes: one number, or a range as 64-1024.
    #[arg(short = 'd', long, default_value = "128", value_parser = lengths)]
    pub value_bytes: RangeInclusive<usize>,
    /// Use random bytes for values instead of one repeated letter, which compresses to almost nothing.
    #[arg(long)]
    pub random_values: bool,
    /// Make this percentage of each value one repeated letter, and the rest random bytes that no other value has.
    #[arg(long, value_name = "PERCENT", conflicts_with = "random_values", value_parser = clap::value_parser!(u8).range(0..=100))]
    pub compressible: Option<u8>,
    /// Percentage of writes in the test `mixed`.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(0..=100))]
    pub write_percent: u32,
    /// Write the number of its key into each value, and check it when values are read. The data must be loaded
    /// with this option too.
    #[arg(long)]
    pub verify: bool,
    /// Count a reply as an error if it is or contains nil or an empty array.
    #[arg(long)]
    pub no_misses: bool,
    /// Ask the server for the nodes of its cluster, and send each node commands for its own keys.
    #[arg(long)]
    pub cluster: bool,
    /// Use the RESP3 protocol.
    #[arg(short = '3', long)]
    pub resp3: bool,
    /// Database to SELECT.
    #[arg(long, default_value_t = 0)]
    pub db: u32,
    /// Seed of the random numbers, to repeat a run.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

/// Output files.
#[derive(Args, Clone)]
pub struct Output {
    /// Write all results as JSON.
    #[arg(long)]
    pub json: Option<PathBuf>,
    /// Write a histogram for each second, in HdrHistogram's log format.
    #[arg(long)]
    pub hdr_log: Option<PathBuf>,
    /// Show no progress line.
    #[arg(short = 'q', long)]
    pub quiet: bool,
}

impl Load {
    /// Number of digits of a key's name after `key:`.
    pub fn digits(&self) -> usize {
        self.key_bytes as usize - 4
    }

    pub fn warm_up(&self) -> Duration {
        Duration::from_secs_f64(self.warm_up_s)
    }
}

/// A lower rate is most likely a mistake, and a rate of zero would never end.
const LOWEST_RATE: f64 = 1e-3;

fn rate(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(rate) if rate.is_finite() && rate >= LOWEST_RATE => Ok(rate),
        _ => Err(format!("a rate is a number of operations per second, at least {LOWEST_RATE}")),
    }
}

/// Longer than any run, and short enough to be added up.
const LONGEST_S: f64 = 1e9;

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if (0.0..=LONGEST_S).contains(&seconds) => Ok(seconds),
        _ => Err("a time is a number of seconds, not below 0".to_owned()),
    }
}

fn lengths(text: &str) -> Result<RangeInclusive<usize>, String> {
    let (low, high) = text.split_once('-').unwrap_or((text, text));
    let number = |text: &str| text.parse::<usize>().map_err(|_| format!("'{text}' is not a length in bytes"));
    let (low, high) = (number(low)?, number(high)?);
    if low > high || high > 512 << 20 {
        return Err("a range goes from the shorter to the longer, at most 512 MiB".to_owned());
    }
    Ok(low..=high)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_sound() {
        Options::command().debug_assert();
    }

    #[test]
    fn a_rate_is_above_nothing() {
        assert_eq!(rate("0.5"), Ok(0.5));
        assert!(["0", "-1", "NaN", "inf", "x"].iter().all(|text| rate(text).is_err()));
    }

    #[test]
    fn a_time_is_a_number_of_seconds() {
        assert_eq!((seconds("0"), seconds("2.5")), (Ok(0.0), Ok(2.5)));
        assert!(["-1", "NaN", "inf", "1e300", "3s"].iter().all(|text| seconds(text).is_err()));
    }

    #[test]
    fn lengths_are_a_number_or_a_range() {
        assert_eq!(lengths("128"), Ok(128..=128));
        assert_eq!(lengths("64-1024"), Ok(64..=1024));
        assert!(lengths("9-3").is_err() && lengths("x").is_err() && lengths("600000000").is_err());
    }
}
