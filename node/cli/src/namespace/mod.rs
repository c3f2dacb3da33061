//! The `namespace` command (`docs/operating/namespaces.md`).

mod check;
mod filter;
mod follow;
mod netns;
mod restart;
mod setup;
mod uplink;

use crate::output::print_as_json_or_text;
use crate::{NamespaceAction, NamespaceArgs, OutputFormat};
use netns::Namespace;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};

/// With its suffix, the name must fit into an interface name.
const NAME_BYTES_MAX: usize = 9;

pub(super) async fn run(client: &ControlClient, output: OutputFormat, args: NamespaceArgs) -> CommandResult {
    let directory = std::path::absolute(&args.directory).unwrap_or(args.directory);
    let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
    if name.len() > NAME_BYTES_MAX || tidegate_policy::reader::check_name_syntax(&name).is_err() {
        return Err(CommandFailure::usage_error(format!(
            "`{name}` cannot be the name of a namespace\n  help: name the directory with 1 to \
             {NAME_BYTES_MAX} letters, digits, `-` or `_`"
        )));
    }
    let namespace = Namespace { netns: args.netns.unwrap_or_else(|| format!("tidegate-{name}")), name };
    let load = || {
        tidegate_config::namespace::load(&directory).map_err(|it| CommandFailure::usage_error(it.to_string()))
    };
    let (result, outcome) = match args.action {
        NamespaceAction::Check => (
            check::could_start(&load()?, &directory)
                .await
                .map_err(|it| CommandFailure::error(format!("service {}: {it}", namespace.name))),
            "ok",
        ),
        NamespaceAction::Create => (setup::create(&namespace, &load()?).await, "created"),
        NamespaceAction::Run => (follow::run(client, &namespace, &load()?, &directory).await, "stopped"),
        NamespaceAction::Delete => (setup::delete(&namespace).await, "deleted"),
    };
    result?;
    let report = serde_json::json!({ "namespace": namespace.name, "result": outcome });
    print_as_json_or_text(output, &report, |_| format!("{}: {outcome}\n", namespace.name))?;
    Ok(Exit::Ok)
}
