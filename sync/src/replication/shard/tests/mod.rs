//! Tests with engines and replication shards connected in memory. Some tests replace a peer with a forger.

mod ageing;
mod chaos;
mod flow;
mod formats;
mod harness;
mod held_packets;
mod hostile;
mod repair;
mod resync;
mod slow_acks;
mod uplinks;
