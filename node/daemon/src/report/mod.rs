//! Builds the node's status, metrics and other reports from its components.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `status` | The responses for `tidegate status`, `/livez` and `/readyz` |
//! | `impact` | The predicted effect of losing a member |
//! | `metrics`, `metric_definitions` | The values and the declarations of the Prometheus metrics |
//! | `page` | The HTML status page |
//! | `effective_settings` | The policy's settings, including defaults |

pub(crate) mod effective_settings;
pub(crate) mod impact;
pub(crate) mod metric_definitions;
pub(crate) mod metrics;
pub(crate) mod page;
pub(crate) mod status;
