//! Tests with engines and replication shards connected in memory. Some tests replace a peer with a forger.

mod ageing;
mod chaos;
mod flow;
mod hostile;
mod resync;
mod waiting;
mod world;
