//! Stores the most recent drill reports on disk, one file per report.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;
use tidegate_api::{DrillReport, DrillVerdict, lock};

/// Maximum number of stored reports. The oldest are deleted first.
const KEPT_MAX: usize = 100;

/// This node's store of drill reports.
#[derive(Clone)]
pub(crate) struct ReportKeeper {
    directory: Arc<PathBuf>,
    proven: Arc<Mutex<Option<PassedDrill>>>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PassedDrill {
    pub(crate) name: String,
    /// Start time in RFC 3339 format, in UTC.
    pub(crate) started_at: String,
}

impl PassedDrill {
    fn of(report: &DrillReport) -> Option<PassedDrill> {
        let passed = || PassedDrill { name: report.name.clone(), started_at: report.started_at.clone() };
        (report.verdict == DrillVerdict::Passed).then(passed)
    }

    pub(crate) fn unix_s(&self) -> Option<u64> {
        let at = humantime::parse_rfc3339(&self.started_at).ok()?;
        Some(at.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs())
    }
}

impl ReportKeeper {
    pub(super) fn new(directory: PathBuf) -> ReportKeeper {
        let keeper = ReportKeeper { directory: Arc::new(directory), proven: Arc::default() };
        let files = keeper.files().unwrap_or_default();
        *lock(&keeper.proven) = files.into_iter().filter_map(read).find_map(|it| PassedDrill::of(&it));
        keeper
    }

    /// Returns the last drill that this node coordinated and that passed.
    pub(crate) fn proven(&self) -> Option<PassedDrill> {
        lock(&self.proven).clone()
    }

    /// Saves a report. A write failure is only logged.
    pub(crate) async fn keep(&self, report: DrillReport) {
        if let Some(passed) = PassedDrill::of(&report) {
            *lock(&self.proven) = Some(passed);
        }
        let keeper = self.clone();
        let kept = tokio::task::spawn_blocking(move || keeper.write(&report)).await;
        if let Ok(Err(error)) = kept {
            tracing::error!("cannot save the drill report in {}: {error}", self.directory.display());
        }
    }

    fn write(&self, report: &DrillReport) -> io::Result<()> {
        fs::create_dir_all(&*self.directory)?;
        let text = serde_json::to_vec_pretty(report)?;
        let (new, file) = (self.directory.join("new"), self.directory.join(format!("{}.json", report.id)));
        fs::write(&new, text)?;
        fs::rename(&new, file)?;
        for old in self.files()?.into_iter().skip(KEPT_MAX) {
            fs::remove_file(old)?;
        }
        Ok(())
    }

    /// Returns the report files, newest first.
    fn files(&self) -> io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&*self.directory)? {
            let entry = entry?;
            if entry.path().extension().is_some_and(|it| it == "json") {
                files.push((entry.metadata()?.modified()?, entry.path()));
            }
        }
        files.sort_by(|a, b| b.cmp(a));
        Ok(files.into_iter().map(|(_, path)| path).collect())
    }

    /// Returns up to `most` stored reports, newest first, or only the report with the given `id`. Skips
    /// unreadable reports and those of unfinished drills.
    pub(crate) async fn reports(&self, id: Option<&str>, most: usize) -> Vec<DrillReport> {
        let (keeper, id) = (self.clone(), id.map(str::to_owned));
        tokio::task::spawn_blocking(move || keeper.read(id.as_deref(), most)).await.unwrap_or_default()
    }

    fn read(&self, id: Option<&str>, most: usize) -> Vec<DrillReport> {
        // The directory does not exist until the first report is saved.
        let files = self.files().unwrap_or_default();
        let is_meant = |path: &PathBuf| id.is_none_or(|id| path.file_stem().is_some_and(|stem| stem == id));
        let whole = |report: &DrillReport| report.verdict != DrillVerdict::Running;
        files.into_iter().filter(is_meant).take(most).filter_map(read).filter(whole).collect()
    }
}

fn read(path: PathBuf) -> Option<DrillReport> {
    let report: Result<DrillReport, _> = serde_json::from_slice(&fs::read(&path).ok()?);
    report
        .inspect_err(|error| tracing::warn!("ignoring invalid drill report {}: {error}", path.display()))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reports_come_back_and_the_oldest_go() {
        let directory = std::env::temp_dir().join(format!("tidegate-drills-{}", std::process::id()));
        let keeper = ReportKeeper::new(directory.clone());
        assert_eq!(keeper.reports(None, 10).await, []);
        let report = |number: usize| DrillReport {
            id: format!("a-{number:03}"),
            verdict: DrillVerdict::Passed,
            ..DrillReport::default()
        };
        for number in 0..KEPT_MAX + 3 {
            keeper.keep(report(number)).await;
        }
        assert_eq!(keeper.reports(Some("a-050"), 10).await, [report(50)]);
        assert_eq!(keeper.reports(Some("../a-050"), 10).await, []);
        assert_eq!(keeper.reports(None, 1_000).await.len(), KEPT_MAX);
        fs::write(directory.join("b.json"), "{").unwrap();
        assert_eq!(keeper.reports(None, 1_000).await.len(), KEPT_MAX);
        // The last passed drill survives a restart, and a later failure does not replace it.
        let failed = DrillReport { verdict: DrillVerdict::Failed, ..report(999) };
        let later = DrillReport { started_at: "2026-01-31T03:00:00Z".to_owned(), ..report(998) };
        keeper.keep(later).await;
        keeper.keep(failed).await;
        for keeper in [&keeper, &ReportKeeper::new(directory.clone())] {
            assert_eq!(keeper.proven().and_then(|it| it.unix_s()), Some(1_769_828_400));
        }
        fs::remove_dir_all(directory).unwrap();
    }
}
