//! Routing daemons that follow whether a node can forward.
