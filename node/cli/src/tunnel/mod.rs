//! Implements `tunnel connect`, the client of the tunnel gateway, and `tunnel status`.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`connect`] | Setup, main loop and cleanup of `tunnel connect` |
//! | [`credentials`] | Loading passwords and certificates |
//! | [`network`] | The device's addresses, the tunnel routes and the bypass route to the gateway |
//! | [`resolver`] | DNS settings for the servers behind the tunnel |
//! | [`running`] | Status files of running tunnels |

mod connect;
mod credentials;
mod network;
mod resolver;
mod running;

use super::output::{duration, or_dash, print_json, print_table};
use super::{OutputFormat, TunnelVerb};
use running::RunningTunnel;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};

/// One runtime thread for inbound packets and one for outbound packets.
const THREADS: usize = 2;

pub(super) fn tunnel(verb: TunnelVerb, output: OutputFormat) -> VerbResult {
    match verb {
        TunnelVerb::Status => status(output),
        TunnelVerb::Connect(arguments) => {
            // This may prompt on the terminal, so do it before starting any threads.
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
