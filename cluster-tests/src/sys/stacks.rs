//! Shows where the threads of a stalled lab are waiting in the kernel.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Returns the state and the kernel stack of every thread in a lab's namespaces, grouped by both. It covers all labs,
/// and every other thread that is running or blocked, because a lock's holder can stall the whole machine. It reads
/// only files, because starting a program could stall too.
pub fn describe_kernel_stacks() -> String {
    let labs: BTreeMap<u64, String> = entries("/run/netns")
        .filter(|path| file_name(path).starts_with("tg-"))
        .filter_map(|path| Some((path.metadata().ok()?.ino(), file_name(&path))))
        .collect();
    let mut threads_by_stack: BTreeMap<(String, String), Vec<String>> = BTreeMap::new();
    for process in entries("/proc").filter(|path| file_name(path).parse::<u32>().is_ok()) {
        for thread in entries(process.join("task")) {
            let read = |name: &str| std::fs::read_to_string(thread.join(name));
            let Ok(status) = read("status") else { continue };
            let field =
                |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("").trim();
            let lab = thread.join("ns/net").metadata().ok().and_then(|netns| labs.get(&netns.ino()));
            if lab.is_none() && !field("State:").starts_with(['R', 'D']) {
                continue;
            }
            let stack = read("stack").unwrap_or_else(|error| format!("no stack: {error}\n"));
            threads_by_stack.entry((field("State:").to_owned(), stack)).or_default().push(format!(
                "{} {}/{} in {}",
                field("Name:"),
                file_name(&process),
                file_name(&thread),
                lab.map_or("no lab", String::as_str)
            ));
        }
    }
    let mut text = String::from("--- states and kernel stacks (name process/thread):\n");
    for ((state, stack), threads) in threads_by_stack {
        let _ = write!(text, "{state}: {}\n{stack}", threads.join(", "));
    }
    text + "---"
}

fn entries(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
