//! End-to-end tests of the policy crate, from file text to policy decisions and diagnostics.

mod aging;
mod certificates;
mod cluster_format;
mod diagnostics;
mod fixture;
mod gateway;
mod groups;
mod limits;
mod lists;
mod mistakes;
mod nat;
mod nat64;
mod nat64_model;
mod oracle;
mod precedence;
mod ranges;
mod replication;
mod restore;
mod rules;
mod scale;
mod schedules;
mod secrets;
mod services;
mod uplinks;
mod virtual_services;
mod wireguard;

use crate::{CheckReport, check};
use fixture::{Fixture, format_diagnostics, tuple};
use std::net::IpAddr;
use tidegate_rules::addr::{Addr, Tuple};
use tidegate_rules::names::{NameRegistry, ZoneId};
use tidegate_rules::timeouts::TimeoutClass;
use tidegate_rules::{Policy, compile};
