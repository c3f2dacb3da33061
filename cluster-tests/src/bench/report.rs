//! The report of `make bench`: one row per result, as JSON and as a Markdown table for
//! `docs/internals/benchmarks.md`.
//!
//! Each result is the median of runs that alternate between Tidegate and a baseline on the same machine. Each
//! row also records the load generator and the CPU placement, which are needed to interpret the result.
//! Running a single benchmark replaces only its own rows.

use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::{fs, io};

use tidegate_util::files::{DEFAULT_MODE, write_durably};
/// The path of the report, relative to the workspace root.
pub const REPORT_PATH: &str = "target/bench/report.json";

/// Whether higher or lower values are better.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BetterWhen {
    /// Higher is better, so the pass threshold is a minimum ratio.
    Higher,
    /// Lower is better, so the pass threshold is a maximum ratio.
    Lower,
}

/// Back-to-back measurements of Tidegate and the baseline.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct BenchRun {
    /// Tidegate's result.
    pub ours: f64,
    /// The baseline's result.
    pub theirs: f64,
    /// `ours / theirs`.
    pub ratio: f64,
}

impl BenchRun {
    pub fn new(ours: f64, theirs: f64) -> Self {
        BenchRun { ours, theirs, ratio: ours / theirs }
    }
}

/// One result in the report.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct BenchRow {
    /// The benchmark name, such as `bytes_per_session`.
    pub name: String,
    /// The label that distinguishes this row from the benchmark's other rows, such as `10M`.
    pub case: String,
    /// The median of Tidegate's results.
    pub ours: f64,
    /// The name of the baseline.
    #[serde(rename = "peer")]
    pub baseline: String,
    /// The median of the baseline's results.
    pub theirs: f64,
    /// The unit of `ours` and `theirs`.
    pub unit: String,
    /// Median of the runs' ratios `ours / theirs`.
    pub ratio: f64,
    pub better: BetterWhen,
    /// The pass threshold for `ratio`, if there is one.
    #[serde(rename = "gate")]
    pub threshold: Option<f64>,
    /// Whether `ratio` meets the threshold, or `None` if there is no threshold.
    #[serde(rename = "met")]
    pub meets_threshold: Option<bool>,
    /// A description of the load generator.
    pub generator: String,
    /// A description of the receiver of the load.
    pub sink: String,
    /// A description of the work that ran on each CPU.
    pub cpu_placement: String,
    /// The kernel's release, such as `6.1`.
    #[serde(default)]
    pub kernel: String,
    /// Every pair of runs, in order.
    pub runs: Vec<BenchRun>,
}

/// The description of a benchmark's method, shared by all its rows.
#[derive(Clone, Copy, Debug)]
pub struct BenchMethod<'a> {
    /// See [`BenchRow::name`].
    pub name: &'a str,
    /// See [`BenchRow::generator`].
    pub generator: &'a str,
    /// See [`BenchRow::sink`].
    pub sink: &'a str,
    /// See [`BenchRow::cpu_placement`].
    pub cpu_placement: &'a str,
}

impl BenchMethod<'_> {
    /// Builds a row from the medians of `runs`, and checks the median ratio against `threshold`.
    ///
    /// # Panics
    /// Panics if `runs` is empty.
    pub fn build_row(
        &self,
        case: &str,
        baseline: &str,
        unit: &str,
        better: BetterWhen,
        threshold: Option<f64>,
        runs: Vec<BenchRun>,
    ) -> BenchRow {
        let ratio = median(runs.iter().map(|run| run.ratio));
        let meets_threshold = threshold.map(|threshold| match better {
            BetterWhen::Higher => ratio >= threshold,
            BetterWhen::Lower => ratio <= threshold,
        });
        BenchRow {
            name: self.name.into(),
            case: case.into(),
            ours: median(runs.iter().map(|run| run.ours)),
            baseline: baseline.into(),
            theirs: median(runs.iter().map(|run| run.theirs)),
            unit: unit.into(),
            ratio,
            better,
            threshold,
            meets_threshold,
            generator: self.generator.into(),
            sink: self.sink.into(),
            cpu_placement: self.cpu_placement.into(),
            kernel: kernel_release(),
            runs,
        }
    }
}

impl BenchRow {
    fn id(&self) -> (&str, &str, &str) {
        (&self.name, &self.case, &self.baseline)
    }

    /// Returns the two per-round ratios between which the true median lies with a confidence of about 90% (sign
    /// test). Up to seven rounds, these are the extremes. Returns `None` for a single round.
    fn spread(&self) -> Option<[f64; 2]> {
        /// The 95th percentile of the standard normal distribution.
        const Z: f64 = 1.645;
        let mut ratios: Vec<f64> = self.runs.iter().map(|run| run.ratio).collect();
        ratios.sort_by(f64::total_cmp);
        let count = ratios.len() as f64;
        let outliers = ((count - Z * count.sqrt() - 1.0) / 2.0) as usize;
        (ratios.len() > 1).then(|| [ratios[outliers], ratios[ratios.len() - 1 - outliers]])
    }

    fn describe_target(&self) -> String {
        let (Some(threshold), Some(is_met)) = (self.threshold, self.meets_threshold) else {
            return "none".into();
        };
        let sign = if self.better == BetterWhen::Higher { ">=" } else { "<=" };
        let verdict = if is_met { "met" } else { "**missed**" };
        let is_close = self.spread().is_some_and(|[low, high]| low < threshold && threshold < high);
        format!(
            "{sign} {}, {verdict}{}",
            format_value(threshold),
            if is_close { " within noise" } else { "" }
        )
    }
}

/// Returns the major and minor version of the running kernel.
fn kernel_release() -> String {
    let name = nix::sys::utsname::uname().map(|name| name.release().to_string_lossy().into_owned());
    name.unwrap_or_default().split(['.', '-']).take(2).collect::<Vec<_>>().join(".")
}

/// Returns the median. For an even count, this is the mean of the two middle values.
///
/// # Panics
/// Panics if `values` is empty.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut sorted: Vec<f64> = values.into_iter().collect();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    if sorted.len() % 2 == 1 { sorted[middle] } else { (sorted[middle - 1] + sorted[middle]) / 2.0 }
}

/// An error while reading or writing a report.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    /// A file system operation failed.
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The file exists, but is not a valid report.
    #[error("{} is no report ({source}): remove it and run the benches anew", path.display())]
    Format { path: PathBuf, source: serde_json::Error },
}

/// The results of all benchmarks.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct BenchReport {
    /// The rows, in the order in which they were first added.
    pub rows: Vec<BenchRow>,
}

impl BenchReport {
    /// Reads a report. Returns an empty report if the file does not exist.
    pub fn load(path: &Path) -> Result<Self, ReportError> {
        match fs::read(path) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map_err(|source| ReportError::Format { path: path.into(), source }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BenchReport::default()),
            Err(source) => Err(ReportError::Io { path: path.into(), source }),
        }
    }

    /// Adds rows. A row replaces an existing one with the same name, case and baseline.
    pub fn merge(&mut self, rows: impl IntoIterator<Item = BenchRow>) {
        for row in rows {
            match self.rows.iter_mut().find(|old| old.id() == row.id()) {
                Some(old) => *old = row,
                None => self.rows.push(row),
            }
        }
    }

    /// Writes the report atomically.
    pub fn write(&self, path: &Path) -> Result<(), ReportError> {
        let io_error = |path: &Path| {
            let path = path.to_path_buf();
            move |source| ReportError::Io { path, source }
        };
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir).map_err(io_error(dir))?;
        }
        let text = serde_json::to_string_pretty(self)
            .map_err(|source| ReportError::Format { path: path.into(), source })?;
        write_durably(path, (text + "\n").as_bytes(), DEFAULT_MODE).map_err(io_error(path))
    }

    /// Reads the report at `path`, merges `rows` in and writes it back.
    pub fn update(path: &Path, rows: impl IntoIterator<Item = BenchRow>) -> Result<Self, ReportError> {
        let mut report = BenchReport::load(path)?;
        report.merge(rows);
        report.write(path)?;
        Ok(report)
    }

    /// Returns the rows that missed their pass threshold.
    pub fn rows_missing_threshold(&self) -> impl Iterator<Item = &BenchRow> {
        self.rows.iter().filter(|row| row.meets_threshold == Some(false))
    }

    /// Returns the Markdown table for `docs/internals/benchmarks.md`.
    pub fn to_markdown(&self) -> String {
        let mut text = String::from(
            "| Benchmark | Case | Tidegate | Baseline | Baseline result | Unit | Ratio | Spread | Target |\n",
        );
        text.push_str("|---|---|---:|---|---:|---|---:|---|---|\n");
        for row in &self.rows {
            let spread =
                row.spread().map_or("one run".into(), |ratios| ratios.map(format_ratio).join(" to "));
            let target = row.describe_target();
            text.push_str(&format!(
                "| {} | {} | {} | {} | {} | {} | {} | {spread} | {target} |\n",
                row.name,
                row.case,
                format_value(row.ours),
                row.baseline,
                format_value(row.theirs),
                row.unit,
                format_ratio(row.ratio)
            ));
        }
        text
    }
}

/// Formats a value with no decimals from 100, one from 10, and otherwise two.
fn format_value(value: f64) -> String {
    match value.abs() {
        v if v >= 100.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// Formats a ratio with two decimals, or with two significant digits if it would otherwise print as zero.
pub(super) fn format_ratio(value: f64) -> String {
    if value <= 0.0 || value >= 0.005 {
        return format!("{value:.2}");
    }
    format!("{value:.*}", (1.0 - value.log10().floor()) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(case: &str, better: BetterWhen, threshold: Option<f64>, ratios: &[f64]) -> BenchRow {
        let method = BenchMethod { name: "bench", generator: "loop", sink: "none", cpu_placement: "CPU 1" };
        let runs = ratios.iter().map(|ratio| BenchRun::new(*ratio, 1.0)).collect();
        method.build_row(case, "peer", "M/s", better, threshold, runs)
    }

    /// Fails if the mean or a single outlier decides the result, or if a threshold is applied in the wrong
    /// direction.
    #[test]
    fn threshold_applies_to_median_in_right_direction() {
        let runs = [9.0, 2.0, 2.5, 0.1, 2.4];
        let meets_threshold = |better, threshold| row("c", better, Some(threshold), &runs).meets_threshold;
        assert_eq!(meets_threshold(BetterWhen::Higher, 2.4), Some(true));
        assert_eq!(meets_threshold(BetterWhen::Higher, 2.41), Some(false));
        assert_eq!(meets_threshold(BetterWhen::Lower, 2.4), Some(true));
        assert_eq!(meets_threshold(BetterWhen::Lower, 2.39), Some(false));
        assert_eq!(row("c", BetterWhen::Lower, None, &runs).meets_threshold, None);
        assert_eq!(median([1.0, 4.0, 2.0, 3.0]), 2.5);
    }

    #[test]
    fn spread_tells_a_missed_target_from_noise() {
        let ratios = [0.1, 9.0, 1.9, 2.0, 2.1, 2.2, 2.3, 2.4, 2.5, 2.6, 3.0];
        let with_target = |target| row("c", BetterWhen::Higher, Some(target), &ratios);
        assert_eq!(with_target(2.5).spread(), Some([2.0, 2.6]));
        assert_eq!(with_target(2.5).describe_target(), ">= 2.50, **missed** within noise");
        assert_eq!(with_target(2.7).describe_target(), ">= 2.70, **missed**");
        assert_eq!(row("c", BetterWhen::Higher, None, &ratios[..5]).spread(), Some([0.1, 9.0]));
        assert_eq!(row("c", BetterWhen::Higher, None, &ratios[..1]).spread(), None);
    }

    /// Fails if a second run appends rows instead of replacing its own, or loses other rows.
    #[test]
    fn update_replaces_only_matching_rows() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deeper/report.json");
        let first = [row("a", BetterWhen::Higher, None, &[1.0]), row("b", BetterWhen::Higher, None, &[1.0])];
        BenchReport::update(&path, first).unwrap();
        let updated = BenchReport::update(&path, [row("a", BetterWhen::Higher, Some(9.0), &[2.0])]).unwrap();
        assert_eq!(
            updated.rows.iter().map(|r| (r.case.as_str(), r.ratio)).collect::<Vec<_>>(),
            [("a", 2.0), ("b", 1.0)]
        );
        assert_eq!(BenchReport::load(&path).unwrap(), updated);
        assert_eq!(updated.rows_missing_threshold().count(), 1);
        assert!(updated.to_markdown().contains(">= 9.00, **missed**"));
        fs::write(&path, "{}").unwrap();
        assert!(matches!(BenchReport::load(&path), Err(ReportError::Format { .. })));
    }

    /// Fails if a field is renamed. External programs depend on these names.
    #[test]
    fn json_field_names_are_stable() {
        let json = serde_json::to_value(row("a", BetterWhen::Lower, Some(1.0), &[1.0])).unwrap();
        let fields: Vec<_> = json.as_object().unwrap().keys().map(String::as_str).collect();
        let mut expected = [
            "name",
            "case",
            "ours",
            "peer",
            "theirs",
            "unit",
            "ratio",
            "better",
            "gate",
            "met",
            "generator",
            "sink",
            "cpu_placement",
            "kernel",
            "runs",
        ];
        expected.sort_unstable();
        let mut fields = fields;
        fields.sort_unstable();
        assert_eq!(fields, expected);
        assert_eq!(json["better"], "lower");
    }

    #[test]
    fn small_ratio_keeps_significant_digits() {
        // A fixed precision would print the first value as 0.00, and an off-by-one precision would leave only
        // one significant digit.
        let formatted = [0.000_140_2, 0.004_96, 0.005, 0.9, 12.961, 0.0].map(format_ratio);
        assert_eq!(formatted, ["0.00014", "0.0050", "0.01", "0.90", "12.96", "0.00"]);
    }
}
