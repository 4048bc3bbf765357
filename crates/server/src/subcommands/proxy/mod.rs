//! `quorate proxy`: options, listeners, HTTP endpoints and shutdown. The proxy itself is in
//! [`quorate_proxy`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use hyper::{Request, StatusCode};
use quorate_admin::auth::Caller;
use quorate_admin::http::{self, Endpoints, HttpResponse, build_response, text};
use quorate_admin::metrics::proxy;
use quorate_client::login::{Login, LoginOptions};
use quorate_cluster::config::{ClientCertMode, Config};
use quorate_env::{Budget, ConnectOptions, Instant, Keepalive, ListenOptions, Network, real};
use quorate_local::parent;
use quorate_proxy::{Balance, Dial, NodeHealth, Options, Proxy};
use quorate_tls::client::encrypt;
use quorate_tls::{Tls, TlsNetwork};
use serde_json::json;

use crate::process::signals::{self, Signals};
use crate::process::{limits, logging, resources, systemd};
use crate::startup::announce::HTTP_OFFSET;
use crate::startup::args::resolve_address;

const EXAMPLES: &str = "\
Examples:
  quorate proxy --cluster db1:6379 db2:6379 db3:6379
      Run as a sidecar. The application connects to 127.0.0.1:6379.

  quorate proxy --listen 10.0.0.9:6379 --cluster db1:6379 --zone a --password \"$PASSWORD\"
      Run for one zone. READONLY connections read from the followers in that zone.";

/// The name prefixes of the node parameters that also apply to a proxy.
const PARAMETERS: [&str; 9] = [
    "tls-",
    "loglevel",
    "logfile",
    "log-format",
    "log-levels",
    "maxclients",
    "queue-memory-limit",
    "tcp-",
    "shutdown-drain",
];

/// `quorate proxy`
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Command {
    /// Seed nodes, from which the proxy discovers the others. The login is only used for discovery: clients
    /// authenticate themselves
    #[arg(long, value_name = "HOST:PORT|URL", required = true, num_args = 1.., value_delimiter = ',')]
    cluster: Vec<String>,

    /// Listen address for clients. With port 0, only tls-port is used
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:6379")]
    listen: String,

    /// Listen address for /health, /status and /metrics [default: the client port + 3000]
    #[arg(long, value_name = "HOST:PORT")]
    http_listen: Option<String>,

    /// How to load-balance the reads of READONLY connections across followers
    #[arg(long, default_value = Balance::ALL[0].0, value_parser = balance_parser())]
    balance: Balance,

    /// Zone in which this proxy runs
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    zone: String,

    /// Send no reads to a node whose replication lag exceeds this many milliseconds
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 1000,
        value_parser = clap::value_parser!(u64).range(1..=600_000)
    )]
    max_lag: u64,

    /// Set a node parameter that also applies to the proxy: tls-*, tcp-*, loglevel, logfile, log-format,
    /// log-levels, maxclients, queue-memory-limit, shutdown-drain
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<String>,

    #[command(flatten)]
    login: LoginOptions,
}

fn balance_parser() -> impl TypedValueParser<Value = Balance> {
    let named = |name: String| {
        Balance::ALL.iter().find(|(known, _)| *known == name).expect("clap accepts only these names").1
    };
    PossibleValuesParser::new(Balance::ALL.map(|(name, _)| name)).map(named)
}

/// Runs until a signal stops it.
pub(crate) fn run(command: &Command) -> anyhow::Result<()> {
    parent::exit_with_parent()?;
    signals::ignore_sighup()?;
    let config = Config::default();
    for setting in &command.set {
        let (name, value) =
            setting.split_once('=').with_context(|| format!("--set {setting}: expected NAME=VALUE"))?;
        ensure!(
            PARAMETERS.iter().any(|known| name.to_ascii_lowercase().starts_with(known)),
            "--set {name}: a proxy has no such parameter, see --help"
        );
        config.set_at_start(name, value)?;
    }
    let nodes = command.cluster.iter().map(|text| command.login.resolve("--cluster", text));
    let (cluster, mut logins): (Vec<String>, Vec<Login>) = nodes.collect::<anyhow::Result<_>>()?;
    let login = logins.swap_remove(0);
    let is_alike =
        |other: &Login| other.credentials == login.credentials && other.tls.is_some() == login.tls.is_some();
    ensure!(logins.iter().all(is_alike), "--cluster: the URLs differ in their scheme, user or password");
    if let Some(addr) = cluster.iter().find(|addr| **addr == command.listen) {
        bail!("--cluster {addr} is the proxy's own listen address: choose another port with --listen");
    }
    logging::start(&config)?;
    // Each client needs one descriptor for its own connection, one for its primary session node, and a few
    // for balanced reads.
    if let Some(note) = limits::raise_open_files(config.maxclients().saturating_mul(4)) {
        tracing::debug!("{note}");
    }
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(serve_proxy(command, config, cluster, login))
}

async fn serve_proxy(
    command: &Command,
    config: Config,
    cluster: Vec<String>,
    login: Login,
) -> anyhow::Result<()> {
    let (mut signals, env, tls) = (Signals::listen()?, real::env()?, crate::startup::tls::load(&config)?);
    let listen = match command.listen.strip_suffix(":0") {
        Some(host) => resolve_address(&format!("{host}:1")).map(|addr| SocketAddr::new(addr.ip(), 0)),
        None => resolve_address(&command.listen),
    };
    let listen = listen.with_context(|| format!("--listen {}", command.listen))?;
    let ports: Vec<_> = [(listen.port(), false), (config.tls_port(), true)]
        .into_iter()
        .filter(|(port, _)| *port != 0)
        .collect();
    let (first, _) = ports.first().context("port 0 leaves clients no port: set tls-port")?;
    let http = match &command.http_listen {
        Some(addr) => resolve_address(addr).with_context(|| format!("--http-listen {addr}"))?,
        None => SocketAddr::new(listen.ip(), first.saturating_add(HTTP_OFFSET)),
    };
    env.memory.set_limit(
        Some(config.queue_memory_limit())
            .filter(|given| *given > 0)
            .unwrap_or_else(|| resources::default_queue_memory(0)),
    );
    let (liveness, clients_max) =
        (Keepalive::after(config.tcp_keepalive()), config.maxclients().min(limits::clients_max() / 2));
    let proxy = Proxy::start(Options {
        cluster,
        dial: dial(env.net.clone(), &login, liveness),
        login: login.auth_arguments(),
        balance: command.balance,
        zone: command.zone.clone(),
        lag_max: Duration::from_millis(command.max_lag),
        clients_max,
        requires_certificates: config.tls_auth_clients() == ClientCertMode::Required,
        memory: env.memory.clone(),
    });
    let network = TlsNetwork::new(env.net.clone(), tls.clone());
    for (port, encrypts) in ports {
        let (addr, how) = (
            SocketAddr::new(listen.ip(), port),
            ListenOptions { backlog: config.tcp_backlog(), keepalive: Arc::new(move || liveness) },
        );
        let listener = if encrypts { network.listen_tls(addr, how) } else { network.listen_with(addr, how) };
        tokio::spawn(
            proxy.clone().serve(
                listener.await.with_context(|| format!("cannot listen on {addr}: choose another port"))?,
            ),
        );
        tracing::info!(
            "quorate {}, a proxy: up to {clients_max} clients on {addr}, http on {http}",
            env!("QUORATE_VERSION")
        );
    }
    let health = Health {
        proxy,
        is_stopping: Arc::default(),
        since: Instant::now(),
        memory: env.memory.clone(),
        tls: tls.clone(),
    };
    tokio::spawn(http::serve(http::bind(http).await?, health.clone(), Some(tls.clone())));
    tokio::spawn(tls.watch_files());
    systemd::notify(systemd::READY);
    let signal = signals.next().await;
    tracing::info!("{signal}");
    health.is_stopping.store(true, Ordering::Relaxed);
    quorate_env::sleep(config.shutdown_drain()).await;
    Ok(())
}

fn dial(network: Arc<dyn Network>, login: &Login, liveness: Keepalive) -> Dial {
    let tls = login.tls.clone();
    // Each connection checks the ID of the cluster.
    let options = ConnectOptions::to_verified_peer(liveness);
    Box::new(move |addr| {
        let (network, tls) = (network.clone(), tls.clone());
        Box::pin(async move { encrypt(network.connect_with(&addr, options).await?, tls, &addr).await })
    })
}

#[derive(Clone)]
struct Health {
    proxy: Arc<Proxy>,
    is_stopping: Arc<AtomicBool>,
    since: Instant,
    memory: Budget,
    tls: Arc<Tls>,
}

impl Endpoints for Health {
    async fn get(&self, request: Request<()>, _: Caller) -> HttpResponse {
        let stops = self.is_stopping.load(Ordering::Relaxed).then(|| "the proxy is stopping".to_owned());
        let (not_ready, nodes) = (stops.or_else(|| self.proxy.not_ready()), self.proxy.nodes());
        match (request.uri().path(), not_ready) {
            ("/health/live", _) => text(StatusCode::OK, "live\n".into()),
            ("/health/ready", None) => text(StatusCode::OK, "ready\n".into()),
            ("/health/leader", None) if nodes.iter().any(|node| node.leads && node.is_ready) => {
                text(StatusCode::OK, "the leader answers\n".into())
            }
            ("/health/ready" | "/health/leader", why) => text(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("not ready: {}\n", why.as_deref().unwrap_or("the leader does not answer")),
            ),
            ("/metrics", not_ready) => {
                let page = proxy::ProxyMetrics {
                    is_ready: not_ready.is_none(),
                    uptime: self.since.elapsed(),
                    clients: self.proxy.clients(),
                    queue_bytes: (self.memory.used(), self.memory.limit()),
                    certificate_ends: self.tls.expires_at(),
                    nodes,
                };
                http::metrics_response(&request, page.render())
            }
            ("/status", not_ready) => {
                let node = |node: &NodeHealth| {
                    json!({
                        "id": node.id, "addr": node.addr, "zone": node.zone, "ready": node.is_ready,
                        "lags": node.lags,
                        "leads": node.leads, "clients": node.clients, "reads": node.reads,
                        "outstanding": node.outstanding, "round_trip_us": node.round_trip.as_micros() as u64,
                    })
                };
                let status =
                    json!({ "not_ready": not_ready, "nodes": nodes.iter().map(node).collect::<Vec<_>>() });
                build_response(StatusCode::OK, "application/json", format!("{status:#}\n").into())
            }
            _ => text(
                StatusCode::NOT_FOUND,
                "not found; the endpoints are /health/live, /health/ready, /health/leader, /status and \
                 /metrics\n"
                    .into(),
            ),
        }
    }
}
