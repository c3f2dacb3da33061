//! Stores the most recent drill reports on disk, one file per report.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;
use tidegate_api::{DrillReport, DrillVerdict};
use tidegate_util::files::write_state_file;
use tidegate_util::lock;

/// Maximum number of stored reports. The oldest are deleted first.
const STORED_REPORTS_MAX: usize = 100;

/// This node's store of drill reports.
#[derive(Clone)]
pub(crate) struct ReportStore {
    directory: Arc<PathBuf>,
    last_passed: Arc<Mutex<Option<PassedDrill>>>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PassedDrill {
    pub(crate) name: String,
    /// Start time in RFC 3339 format, in UTC.
    pub(crate) started_at: String,
}

impl PassedDrill {
    fn from_report(report: &DrillReport) -> Option<PassedDrill> {
        let passed = || PassedDrill { name: report.name.clone(), started_at: report.started_at.clone() };
        (report.verdict == DrillVerdict::Passed).then(passed)
    }

    pub(crate) fn started_unix_s(&self) -> Option<u64> {
        let at = humantime::parse_rfc3339(&self.started_at).ok()?;
        Some(at.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs())
    }
}

impl ReportStore {
    pub(super) fn new(directory: PathBuf) -> ReportStore {
        let store = ReportStore { directory: Arc::new(directory), last_passed: Arc::default() };
        let files = store.report_files().unwrap_or_default();
        *lock(&store.last_passed) =
            files.into_iter().filter_map(read_report_file).find_map(|it| PassedDrill::from_report(&it));
        store
    }

    /// Returns the last drill that this node coordinated and that passed.
    pub(crate) fn last_passed(&self) -> Option<PassedDrill> {
        lock(&self.last_passed).clone()
    }

    /// Saves a report. A write failure is only logged.
    pub(crate) async fn save(&self, report: DrillReport) {
        if let Some(passed) = PassedDrill::from_report(&report) {
            *lock(&self.last_passed) = Some(passed);
        }
        let store = self.clone();
        let write_result = tokio::task::spawn_blocking(move || store.write_report(&report)).await;
        if let Ok(Err(error)) = write_result {
            tracing::error!("cannot save the drill report in {}: {error}", self.directory.display());
        }
    }

    fn write_report(&self, report: &DrillReport) -> io::Result<()> {
        let file: PathBuf = self.directory.join(format!("{}.json", report.id));
        write_state_file(&file, &serde_json::to_vec_pretty(report)?)?;
        for old in self.report_files()?.into_iter().skip(STORED_REPORTS_MAX) {
            fs::remove_file(old)?;
        }
        Ok(())
    }

    /// Returns the report files, newest first.
    fn report_files(&self) -> io::Result<Vec<PathBuf>> {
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

    /// Returns up to `limit` stored reports, newest first, or only the report with the given `id`. Skips
    /// unreadable reports and those of unfinished drills.
    pub(crate) async fn load_reports(&self, id: Option<&str>, limit: usize) -> Vec<DrillReport> {
        let (store, id) = (self.clone(), id.map(str::to_owned));
        tokio::task::spawn_blocking(move || store.read_reports(id.as_deref(), limit))
            .await
            .unwrap_or_default()
    }

    fn read_reports(&self, id: Option<&str>, limit: usize) -> Vec<DrillReport> {
        // The directory does not exist until the first report is saved.
        let files = self.report_files().unwrap_or_default();
        let matches_id = |path: &PathBuf| id.is_none_or(|id| path.file_stem().is_some_and(|stem| stem == id));
        let is_finished = |report: &DrillReport| report.verdict != DrillVerdict::Running;
        files
            .into_iter()
            .filter(matches_id)
            .take(limit)
            .filter_map(read_report_file)
            .filter(is_finished)
            .collect()
    }
}

fn read_report_file(path: PathBuf) -> Option<DrillReport> {
    let report: Result<DrillReport, _> = serde_json::from_slice(&fs::read(&path).ok()?);
    report
        .inspect_err(|error| tracing::warn!("ignoring invalid drill report {}: {error}", path.display()))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reports_persist_and_oldest_are_deleted() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join("not-there-yet");
        let store = ReportStore::new(directory.clone());
        assert_eq!(store.load_reports(None, 10).await, []);
        let report = |number: usize| DrillReport {
            id: format!("a-{number:03}"),
            verdict: DrillVerdict::Passed,
            ..DrillReport::default()
        };
        for number in 0..STORED_REPORTS_MAX + 3 {
            store.save(report(number)).await;
        }
        assert_eq!(store.load_reports(Some("a-050"), 10).await, [report(50)]);
        assert_eq!(store.load_reports(Some("../a-050"), 10).await, []);
        assert_eq!(store.load_reports(None, 1_000).await.len(), STORED_REPORTS_MAX);
        fs::write(directory.join("b.json"), "{").unwrap();
        assert_eq!(store.load_reports(None, 1_000).await.len(), STORED_REPORTS_MAX);
        // The last passed drill survives a restart, and a later failure does not replace it.
        let failed = DrillReport { verdict: DrillVerdict::Failed, ..report(999) };
        let later = DrillReport { started_at: "2026-01-31T03:00:00Z".to_owned(), ..report(998) };
        store.save(later).await;
        store.save(failed).await;
        for store in [&store, &ReportStore::new(directory.clone())] {
            assert_eq!(store.last_passed().and_then(|it| it.started_unix_s()), Some(1_769_828_400));
        }
    }
}
