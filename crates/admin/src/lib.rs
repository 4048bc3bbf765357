//! Monitoring: the HTTP port of a node or a proxy, and the export of traces.
//!
//! | module | contents |
//! |---|---|
//! | [`http`] | the HTTP server, routing and health checks |
//! | [`auth`] | authentication of requests that may see keys |
//! | [`status`] | the JSON document of `/status` |
//! | [`metrics`] | Prometheus metrics |
//! | [`dashboard`] | the console: a web UI for the whole cluster |
//! | `history` | the last hour of samples, for the dashboard's charts |
//! | `pacing` | spreads requests over iterations of the event loop |
//! | [`traces`] | OpenTelemetry traces of writes |
//!
//! The thread that serves clients publishes its statistics once a second. Scrapes and the charts read that
//! copy and do not wait for a slow command.

pub mod auth;
pub mod dashboard;
pub(crate) mod history;
pub mod http;
pub mod metrics;
mod pacing;
pub mod status;
pub mod traces;
