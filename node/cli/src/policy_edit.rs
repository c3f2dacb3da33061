//! The `policy edit` command.

use crate::OutputFormat;
use crate::apply::{ApplyArgs, preview, run_apply};
use crate::prompt::{can_prompt, confirm, prompt_yes_no};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::{PolicyTextQuery, request};
use tidegate_policy::peer_records::PeerMode;

pub(super) async fn run(
    client: &ControlClient,
    output: OutputFormat,
    confirm_within: Option<Duration>,
    comment: Option<String>,
    yes: bool,
) -> CommandResult {
    let active = client.query(request::PolicyText, &PolicyTextQuery { revision: None }).await?;
    let Some(header) = &active.export_header else {
        return Err(CommandFailure::error(format!(
            "this node is not in a cluster\n  help: edit {}, and run `tidegate policy reload`",
            active.loaded_from
        )));
    };
    // With its header, a file that is applied later cannot revert another operator's change.
    let original = format!("{header}\n{}", active.text);
    let file = create_draft(&original)
        .map_err(|error| CommandFailure::error(format!("cannot create a temporary file: {error}")))?;
    let args = ApplyArgs {
        file: &file,
        dry_run: false,
        watch_duration: None,
        confirm_within,
        base_revision: Some(active.revision),
        keep_peers: false,
        peer_mode: PeerMode::Edit,
        comment,
        yes,
    };
    let is_unchanged = || std::fs::read(&file).is_ok_and(|text| text == original.as_bytes());
    let retry = retry_command(&args);
    let result = edit_and_apply(client, output, args, is_unchanged).await;
    match result {
        Err(failure) if file.exists() && !is_unchanged() => {
            let hint = format!("your edit is kept; to try again, run `{retry}`");
            Err(CommandFailure::new(failure.exit_code, format!("{}\n{hint}", failure.message.trim_end())))
        }
        _ => {
            drop(std::fs::remove_file(&file));
            result
        }
    }
}

/// Returns the `policy apply` command that has the same guards as the edit.
fn retry_command(args: &ApplyArgs<'_>) -> String {
    let options = [
        args.base_revision.map(|revision| format!(" --base {revision}")),
        args.confirm_within.map(|time| format!(" --confirm-within '{}'", humantime::format_duration(time))),
        args.comment.as_ref().map(|text| format!(" --comment='{}'", text.replace('\'', r"'\''"))),
    ];
    format!(
        "tidegate policy apply {}{}",
        args.file.display(),
        String::from_iter(options.into_iter().flatten())
    )
}

/// Creates a private file that outlives the process.
fn create_draft(text: &str) -> std::io::Result<PathBuf> {
    let mut file = tempfile::Builder::new().prefix("tidegate-policy-").suffix(".toml").tempfile()?;
    file.write_all(text.as_bytes())?;
    Ok(file.keep()?.1)
}

async fn edit_and_apply(
    client: &ControlClient,
    output: OutputFormat,
    args: ApplyArgs<'_>,
    is_unchanged: impl Fn() -> bool,
) -> CommandResult {
    eprintln!("editing {}", args.file.display());
    loop {
        run_editor(args.file)?;
        if is_unchanged() {
            eprintln!("no changes");
            return Ok(Exit::Ok);
        }
        match preview(client, &args).await {
            Err(failure) if matches!(failure.exit_code, Exit::Usage | Exit::Refused) && can_prompt() => {
                if !prompt_yes_no(&format!("{failure}\nEdit again?"))? {
                    return Err(CommandFailure::new(failure.exit_code, "nothing was changed"));
                }
            }
            result => break result?,
        }
    }
    // Like `apply`, a script needs no `--yes`, which would also disable the guards.
    confirm(args.yes || !can_prompt(), "Apply this change?")?;
    run_apply(client, output, args).await
}

fn run_editor(file: &Path) -> Result<(), CommandFailure> {
    let configured = ["EDITOR", "VISUAL"]
        .into_iter()
        .find_map(|name| std::env::var(name).ok().filter(|it| !it.is_empty()));
    let editor = configured.unwrap_or_else(|| "editor".to_owned());
    // The variable may include arguments.
    let problem = match std::process::Command::new("sh")
        .args(["-c", &format!("{editor} \"$1\""), "sh"])
        .arg(file)
        .status()
    {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    Err(CommandFailure::error(format!(
        "`{editor}` failed ({problem}); nothing was changed\n  help: check $EDITOR"
    )))
}
