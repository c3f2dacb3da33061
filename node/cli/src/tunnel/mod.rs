//! `tunnel`: a client of a gateway, and which ones run.
//!
//! | module | holds |
//! |---|---|
//! | [`connect`] | `tunnel connect`, from its first line to its last |
//! | [`credentials`] | passwords and certificates, from wherever they are |
//! | [`network`] | the device's addresses, the routes into the tunnel, and the one around it |
//! | [`resolver`] | DNS servers behind the tunnel |
//! | [`running`] | what running tunnels say of themselves |

mod connect;
mod credentials;
mod network;
mod resolver;
mod running;

use super::output::{duration, or_dash, print_json, print_table};
use super::{OutputFormat, TunnelVerb};
use running::RunningTunnel;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};

/// Packets come in one thread and go in another.
const THREADS: usize = 2;

pub(super) fn tunnel(verb: TunnelVerb, output: OutputFormat) -> VerbResult {
    match verb {
        TunnelVerb::Status => status(output),
        TunnelVerb::Connect(arguments) => {
            // Before any thread runs: it may ask at the terminal.
            let config = credentials::client_config(&arguments)?;
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(THREADS)
                .enable_all()
                .build()
                .map_err(|e| VerbFailure::error(format!("cannot start: {e}")))?;
            runtime.block_on(connect::connect(config, &arguments, output))
        }
    }
}

fn status(output: OutputFormat) -> VerbResult {
    let tunnels = running::all().map_err(|e| VerbFailure::error(format!("{}: {e}", running::FOLDER)))?;
    if output == OutputFormat::Json {
        print_json(&serde_json::json!({ "tunnels": tunnels }))?;
        return Ok(Exit::Ok);
    }
    let list = |nets: &[ipnet::IpNet]| {
        or_dash(
            (!nets.is_empty()).then(|| nets.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")),
        )
    };
    let row = |tunnel: RunningTunnel| {
        vec![
            tunnel.interface.clone(),
            tunnel.state.to_string(),
            duration(Some(tunnel.state_s())),
            tunnel.app,
            tunnel.gateway,
            list(&tunnel.addresses),
            list(&tunnel.routes),
            tunnel.comebacks.to_string(),
        ]
    };
    let header = ["INTERFACE", "STATE", "FOR", "APP", "GATEWAY", "ADDRESSES", "ROUTES", "RECONNECTS"];
    print_table(&header, tunnels.into_iter().map(row))?;
    Ok(Exit::Ok)
}
