//! Resolves and validates the options of `quorate server`. Invalid settings are rejected here, before the
//! node touches its data.
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "runs before there is an env: reads files and probes the ports"
)]

use std::fs::File;
use std::io::{self, Read};
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use quorate_client::address::{Address, host_and_port};
use quorate_cluster::BootstrapMode;
use quorate_cluster::config::{BusTlsMode, Config, Source};
use quorate_replica::Secret;
use quorate_session::Sources;

use super::announce::{Announce, BUS_OFFSET, HTTP_OFFSET, PORT_MAX, bus_address};
use super::bind::Bind;
use super::lifecycle::Lifecycle;
use super::settings::{self, Settings};
use super::{flags, sources};
use crate::process::limits;

pub(crate) use quorate_replica::Role;

/// The maximum size of a cluster secret file.
const SECRET_FILE_BYTES_MAX: u64 = 4096;

/// The base of the bus and HTTP ports if clients use only the Unix socket.
const DEFAULT_PORT: u16 = 6379;

/// The files that Redis keeps in its data directory.
const REDIS_DATA_FILES: &[&str] = &["dump.rdb", "appendonlydir"];

/// The validated startup arguments of a node.
#[derive(Debug)]
pub(crate) struct NodeArgs {
    /// The parameters. `port`, `bind` and `dir` hold the resolved values.
    pub(crate) config: Config,
    /// All addresses to listen on.
    pub(crate) bind: Bind,
    /// The first address for clients.
    pub(crate) listen: SocketAddr,
    /// The address of the cluster bus.
    pub(crate) bus: SocketAddr,
    /// The HTTP address.
    pub(crate) http: SocketAddr,
    /// Whether `http-listen` gives HTTP its own address.
    pub(crate) has_http_address: bool,
    /// The same three addresses as they are announced.
    pub(crate) announce: Announce,
    /// An absolute path. The directory exists and is writable.
    pub(crate) data_dir: PathBuf,
    /// Client addresses of nodes to join, each `host:port`; see [`bus_address`].
    pub(crate) join: Vec<String>,
    /// Whether the node may bootstrap a cluster if its data directory is empty.
    pub(crate) founding: BootstrapMode,
    /// How the node leaves and rejoins its cluster.
    pub(crate) lifecycle: Lifecycle,
    /// Where its cluster-wide settings come from.
    pub(crate) sources: Sources,
    /// Whether the data directory was moved here permanently (`--moved`).
    pub(crate) moved: bool,
    /// The cluster secret, if given.
    pub(crate) secret: Option<SecretFile>,
    /// The failure domain, if given.
    pub(crate) zone: Option<String>,
    /// The role, if given.
    pub(crate) role: Option<Role>,
    /// The requested node ID.
    pub(crate) node_id: Option<u64>,
    /// The absolute path of the configuration file.
    pub(crate) config_file: Option<PathBuf>,
    /// Warnings about the settings, logged at startup.
    settings_warnings: Vec<String>,
}

impl NodeArgs {
    /// Reads the configuration and checks that the node can start: values, addresses, ports and the data
    /// directory.
    pub(crate) fn resolve(command: &flags::Server) -> anyhow::Result<Self> {
        let Settings { config, command, mut notes } = Settings::read(command)?;
        let command = &command;
        let (bind, listen) = listen_address(command, &config, &mut notes)?;
        let open = base_address(listen, &config)?;
        let http = match &command.http_listen {
            Some(text) => resolve_address(text).with_context(|| format!("--http-listen {text}"))?,
            None => SocketAddr::new(listen.ip(), port_or_offset(config.http_port(), open, HTTP_OFFSET)),
        };
        let bus = SocketAddr::new(listen.ip(), port_or_offset(config.cluster_port(), open, BUS_OFFSET));
        if config.cluster_port() != 0 && config.cluster_announce_bus_port() == 0 {
            config.set_at_start("cluster-announce-bus-port", &bus.port().to_string())?;
        }
        let given = (http, command.http_listen.is_some() || config.http_port() != 0);
        let announce = Announce::resolve(command.announce.as_deref(), &config, open, given)?;
        ensure!(
            command.join.is_empty() || announce.is_reachable(),
            "other nodes cannot reach {listen}: use --announce HOST:PORT, or --listen with this host's own \
             address"
        );
        let join = check_join(&command.join, &announce.addr)?;
        let secret = command.cluster_secret_file.as_deref().map(SecretFile::read).transpose()?;
        let data_dir = match &command.data_dir {
            Some(dir) => dir.clone(),
            None => PathBuf::from(&*config.dir()),
        };
        let data_dir = std::path::absolute(&data_dir)
            .with_context(|| format!("the data directory {}", data_dir.display()))?;
        notes.extend(check_users(&config, &data_dir)?);
        notes.extend(check_backup_keys(&config, &data_dir)?);
        set_resolved(&config, &bind, listen, &data_dir)?;
        check_ports(&bind, listen, config.tls_port(), bus, http)?;
        check_dir(&data_dir)?;
        settings::record_socket(&config, &data_dir)?;
        Ok(Self {
            lifecycle: Lifecycle::of(command, &data_dir),
            sources: sources::of(command, &data_dir),
            config,
            bind,
            has_http_address: command.http_listen.is_some(),
            listen,
            bus,
            http,
            announce,
            data_dir,
            join,
            founding: match (command.existing, command.found) {
                (true, _) => BootstrapMode::Never,
                _ if command.bootstrap => BootstrapMode::Bootstrap,
                (_, true) => BootstrapMode::Forced,
                _ => BootstrapMode::Guarded,
            },
            moved: command.moved,
            secret,
            zone: command.zone.clone(),
            role: command.role,
            node_id: command.node_id,
            config_file: command.config.as_ref().map(std::path::absolute).transpose()?,
            settings_warnings: notes,
        })
    }

    /// Logs the startup line and the warnings about the configuration. Also raises the limit on open files.
    pub(crate) fn log_startup(&self) {
        let Self { listen, bus, http, data_dir, .. } = self;
        tracing::info!(
            "quorate {}, process {}: clients on {listen}, bus on {bus}, http on {http}, data in {}",
            env!("QUORATE_VERSION"),
            std::process::id(),
            data_dir.display()
        );
        if self.bind.ips().nth(1).is_some() {
            let addresses: Vec<String> = self.bind.ips().map(|ip| ip.to_string()).collect();
            tracing::info!("listening on the addresses {}", addresses.join(", "));
        }
        for note in self.warnings() {
            tracing::warn!("{note}");
        }
        if let Some(note) = limits::raise_open_files(self.config.maxclients()) {
            tracing::warn!("{note}");
        }
    }

    fn warnings(&self) -> Vec<String> {
        let mut notes = self.settings_warnings.clone();
        let Self { listen, bus, .. } = self;
        if let Some(file) =
            REDIS_DATA_FILES.iter().map(|name| self.data_dir.join(name)).find(|file| file.exists())
        {
            notes.push(format!(
                "{} is Redis data and is not loaded: use `quorate import` to copy its keys into this \
                 database",
                file.display()
            ));
        }
        if !self.announce.is_reachable() {
            notes.push(format!(
                "other nodes cannot reach {listen}: use --announce HOST:PORT before adding more nodes"
            ));
        }
        if let Some(file) = self.secret.as_ref().filter(|file| file.is_world_readable) {
            notes.push(format!(
                "the cluster secret in {} is world-readable: run chmod 600",
                file.path.display()
            ));
        }
        if let Some(ip) = self.bind.ips().find(|ip| !ip.to_canonical().is_loopback()) {
            let (listen, bus) = (SocketAddr::new(ip, listen.port()), SocketAddr::new(ip, bus.port()));
            let open = match (self.config.requirepass().is_empty(), self.config.protected_mode()) {
                (false, _) => None,
                (true, true) => Some(format!(
                    "protected mode: clients on other hosts are refused on {listen} until a password is set \
                     (requirepass in the --config file, or CONFIG SET requirepass from this host)"
                )),
                (true, false) => Some(format!(
                    "no password and no protected mode: any client that reaches {listen} can read and change \
                     everything"
                )),
            };
            notes.extend(open);
            if self.config.tls_cluster() != BusTlsMode::On {
                notes.push(format!(
                    "the cluster bus on {bus} accepts only nodes that know the cluster secret, but its \
                     traffic is not encrypted: keep it inside a trusted network, or set tls-cluster"
                ));
            }
        }
        notes
    }
}

/// The file that `--cluster-secret-file` names.
#[derive(Debug)]
pub(crate) struct SecretFile {
    path: PathBuf,
    pub(crate) secret: Secret,
    /// Whether the file is world-readable.
    is_world_readable: bool,
}

impl SecretFile {
    fn read(path: &Path) -> anyhow::Result<Self> {
        let read = || -> anyhow::Result<_> {
            let file = File::open(path)?;
            let is_world_readable = file.metadata()?.mode() & 0o004 != 0;
            let mut bytes = Vec::new();
            // Reads one extra byte, so that an oversized file is rejected and not truncated.
            file.take(SECRET_FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
            ensure!(
                bytes.len() as u64 <= SECRET_FILE_BYTES_MAX,
                "it is larger than {SECRET_FILE_BYTES_MAX} bytes, and a cluster secret has 16 to 1024 bytes"
            );
            Ok((Secret::parse(&bytes).map_err(anyhow::Error::msg)?, is_world_readable))
        };
        let (secret, is_world_readable) =
            read().with_context(|| format!("--cluster-secret-file {}", path.display()))?;
        Ok(Self { path: path.to_path_buf(), secret, is_world_readable })
    }
}

/// Refuses users beyond the limits. Earlier releases have accepted them, so a node that has run before starts
/// with a warning.
fn check_users(config: &Config, data_dir: &Path) -> anyhow::Result<Option<String>> {
    let Err(why) = config.check_users() else { return Ok(None) };
    ensure!(
        data_dir.join("identity").exists(),
        "{why}. Remove users from the configuration file or the ACL file"
    );
    Ok(Some(format!("{why}. The cluster keeps its users, and none is added until the configured ones fit")))
}

/// Refuses an invalid `backup-encrypt-to`. As in [`check_users`], a node that has run before only warns.
fn check_backup_keys(config: &Config, data_dir: &Path) -> anyhow::Result<Option<String>> {
    let Err(why) = quorate_backup::check_recipients(&config.backup_encrypt_to()) else { return Ok(None) };
    let message = format!("backup-encrypt-to: {why}");
    ensure!(data_dir.join("identity").exists(), message);
    Ok(Some(message))
}

fn listen_address(
    command: &flags::Server,
    config: &Config,
    notes: &mut Vec<String>,
) -> anyhow::Result<(Bind, SocketAddr)> {
    let Some(text) = &command.listen else {
        // A Redis configuration file with these settings expects remote clients.
        let is_for_others = |name| config.source(name) == Source::RedisFile;
        if config.source("bind") == Source::Default
            && ["protected-mode", "requirepass"].into_iter().any(is_for_others)
        {
            notes.push(
                "bind is not set: the node listens on 127.0.0.1, whereas Redis listens on `* -::*`"
                    .to_owned(),
            );
        }
        let bind = Bind::resolve(config, notes)?;
        let listen = SocketAddr::new(bind.first(), config.port());
        return Ok((bind, listen));
    };
    let listen = resolve_address(text).with_context(|| format!("--listen {text}"))?;
    ensure!(
        listen.port() <= PORT_MAX,
        "--listen {text}: the bus listens on the client port + 10000, so the port must be at most {PORT_MAX}"
    );
    Ok((Bind::only(listen), listen))
}

/// The address from which the bus and HTTP ports are derived: the plain client port, or else the TLS port.
fn base_address(listen: SocketAddr, config: &Config) -> anyhow::Result<SocketAddr> {
    if listen.port() != 0 {
        return Ok(listen);
    }
    let port = config.tls_port();
    if port == 0 && !config.unixsocket().is_empty() {
        return Ok(SocketAddr::new(listen.ip(), DEFAULT_PORT));
    }
    ensure!(
        port != 0,
        "port 0 leaves clients no port: set tls-port or unixsocket. To refuse remote clients, use `bind \
         127.0.0.1`"
    );
    ensure!(
        port <= PORT_MAX || config.cluster_port() != 0,
        "tls-port {port}: the bus listens on this port + 10000, so it must be at most {PORT_MAX} unless \
         cluster-port is set"
    );
    Ok(SocketAddr::new(listen.ip(), port))
}

pub(crate) fn resolve_address(text: &str) -> anyhow::Result<SocketAddr> {
    host_and_port(text)?;
    text.to_socket_addrs()?.next().context("the host name resolves to no address")
}

/// Validates `--join` and drops this node's own address, so that all nodes can use the same list.
fn check_join(join: &[String], own: &str) -> anyhow::Result<Vec<String>> {
    let is_own = |addr: &&String| addr.split('@').next() == Some(own);
    let of_url = |text: &String| match text.contains("://") {
        true => Address::parse_node(text).map(|address| address.hosts[0].clone()).context("--join"),
        false => Ok(text.clone()),
    };
    let join = join.iter().map(of_url).collect::<anyhow::Result<Vec<_>>>()?;
    for addr in &join {
        bus_address(addr).context("--join")?;
    }
    let others: Vec<String> = join.iter().filter(|addr| !is_own(addr)).cloned().collect();
    ensure!(
        join.is_empty() || !others.is_empty(),
        "--join {own}: a node cannot join itself; name another node of the cluster"
    );
    Ok(others)
}

/// Makes CONFIG GET show the resolved values.
fn set_resolved(config: &Config, bind: &Bind, listen: SocketAddr, data_dir: &Path) -> anyhow::Result<()> {
    let dir = data_dir
        .to_str()
        .with_context(|| format!("the path of the data directory {data_dir:?} is not UTF-8"))?;
    config.set_at_start("port", &listen.port().to_string())?;
    config.set_at_start("bind", &bind.parameter())?;
    config.set_at_start("dir", dir)?;
    Ok(())
}

/// The configured port, or else the client port + `offset`.
fn port_or_offset(given: u16, listen: SocketAddr, offset: u16) -> u16 {
    if given == 0 { listen.port().saturating_add(offset) } else { given }
}

/// Probes the ports, so that a conflict is reported early and with the option to change.
fn check_ports(
    bind: &Bind,
    listen: SocketAddr,
    tls: u16,
    bus: SocketAddr,
    http: SocketAddr,
) -> anyhow::Result<()> {
    let of_clients =
        |port, what, change| bind.required().map(move |ip| (SocketAddr::new(ip, port), what, change));
    let others = [
        (
            bus,
            "the cluster bus",
            "it is the client port + 10000 unless cluster-port is set; choose another port with --listen \
             HOST:PORT",
        ),
        (http, "HTTP", "choose another port with --http-listen HOST:PORT"),
    ];
    let all = of_clients(listen.port(), "clients", "choose another port with --listen HOST:PORT")
        .chain(others)
        .chain(of_clients(tls, "TLS clients", "choose another tls-port"));
    for (addr, what, change) in all.filter(|(addr, ..)| addr.port() != 0) {
        match bind.socket(addr) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                bail!("{addr}, the address for {what}, is already in use: {change}");
            }
            Err(error) => bail!("cannot listen on {addr} for {what}: {error}; {change}"),
        }
    }
    Ok(())
}

fn check_dir(dir: &Path) -> anyhow::Result<()> {
    let attempt = std::fs::create_dir_all(dir).and_then(|()| {
        let probe = tempfile::NamedTempFile::with_prefix_in(".write-test-", dir)?;
        probe.close()
    });
    attempt.with_context(|| {
        format!(
            "cannot write to the data directory {}: choose another with --data-dir, or give this user write \
             permission",
            dir.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn free_port() -> u16 {
        loop {
            let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
            let free = |offset| TcpListener::bind(("127.0.0.1", port + offset)).is_ok();
            if port <= PORT_MAX && free(BUS_OFFSET) && free(HTTP_OFFSET) {
                return port;
            }
        }
    }

    fn command(dir: &tempfile::TempDir, port: u16) -> flags::Server {
        flags::Server {
            listen: Some(format!("127.0.0.1:{port}")),
            data_dir: Some(dir.path().join("data")),
            ..flags::Server::default()
        }
    }

    fn refusal(command: &flags::Server) -> String {
        format!("{:#}", NodeArgs::resolve(command).unwrap_err())
    }

    #[test]
    fn ports_follow_the_client_port() {
        let dir = tempfile::tempdir().unwrap();
        let port = free_port();
        let args = NodeArgs::resolve(&command(&dir, port)).unwrap();
        assert_eq!((args.bus.port(), args.http.port()), (port + 10_000, port + 3_000));
        assert_eq!(args.announce.bus, format!("127.0.0.1:{}", port + 10_000));
        assert_eq!(args.config.get("port"), Some(port.to_string()));
        assert_eq!(args.config.get("dir").as_deref(), args.data_dir.to_str());
        assert!(args.data_dir.is_dir());
        assert_eq!(
            std::fs::read_dir(&args.data_dir).unwrap().count(),
            0,
            "the write test left a file behind"
        );
    }

    #[test]
    fn the_announced_address_has_its_own_ports() {
        let dir = tempfile::tempdir().unwrap();
        let command =
            flags::Server { announce: Some("db1.example:7000".into()), ..command(&dir, free_port()) };
        let announce = NodeArgs::resolve(&command).unwrap().announce;
        let expected = ["db1.example:7000", "db1.example:17000", "db1.example:10000"];
        assert_eq!([announce.addr, announce.bus, announce.http], expected);
    }

    #[test]
    fn one_list_of_nodes_to_join_does_for_all() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = command(&dir, free_port());
        command.join = vec!["127.0.0.1:1".into(), command.listen.clone().unwrap(), "127.0.0.1:2@3".into()];
        assert_eq!(NodeArgs::resolve(&command).unwrap().join, ["127.0.0.1:1", "127.0.0.1:2@3"]);
    }

    #[test]
    fn a_taken_port_is_reported_with_the_option_to_change() {
        let dir = tempfile::tempdir().unwrap();
        let port = free_port();
        for (offset, option) in [(0, "--listen"), (BUS_OFFSET, "--listen"), (HTTP_OFFSET, "--http-listen")] {
            let taken = TcpListener::bind(("127.0.0.1", port + offset)).unwrap();
            let text = refusal(&command(&dir, port));
            assert!(
                text.contains(&taken.local_addr().unwrap().to_string()) && text.contains(option),
                "{text}"
            );
        }
    }

    #[test]
    fn a_dir_that_cannot_be_made_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("data"), b"a file").unwrap();
        let text = refusal(&command(&dir, free_port()));
        assert!(text.contains("--data-dir"), "{text}");
    }

    #[test]
    fn addresses_that_make_no_sense_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let with = |change: fn(&mut flags::Server)| {
            let mut command = command(&dir, free_port());
            change(&mut command);
            refusal(&command)
        };
        assert!(with(|c| c.listen = Some("127.0.0.1:60000".into())).contains("at most 55535"));
        assert!(with(|c| c.listen = Some("6379".into())).contains("HOST:PORT"));
        assert!(with(|c| c.join = vec!["nowhere".into()]).contains("'nowhere' is not HOST:PORT"));
        assert!(with(|c| c.join = vec![c.listen.clone().unwrap()]).contains("cannot join itself"));
        assert!(with(|c| c.join = vec!["a:60000".into()]).contains("at most 55535"));
        assert!(
            with(|c| {
                c.listen = Some("0.0.0.0:7000".into());
                c.join = vec!["10.0.0.1:7000".into()];
            })
            .contains("--announce")
        );
        assert!(with(|c| c.set = vec!["prot=1".into()]).contains("did you mean 'port'?"));
        assert!(with(|c| c.config = Some("/nonexistent.toml".into())).contains("/nonexistent.toml"));
    }

    #[test]
    fn a_secret_on_the_command_line_is_not_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let command = flags::Server { set: vec!["requirepas=hunter2".into()], ..command(&dir, free_port()) };
        assert!(!refusal(&command).contains("hunter2"));
    }

    #[test]
    fn the_secret_file_is_validated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let with = || flags::Server { cluster_secret_file: Some(path.clone()), ..command(&dir, free_port()) };
        assert!(refusal(&with()).contains(&format!("--cluster-secret-file {}", path.display())));
        let (short, long) = (vec![b'x'; 15], vec![b'x'; 1 << 20]);
        for bad in [short, long] {
            std::fs::write(&path, &bad).unwrap();
            let text = refusal(&with());
            assert!(text.contains("16 to 1024 bytes") && !text.contains("xxx"), "{text}");
        }
        std::fs::write(&path, b"hunter2 hunter2 hunter2\n").unwrap();
        for (mode, is_world_readable) in [(0o600, false), (0o644, true)] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            let args = NodeArgs::resolve(&with()).unwrap();
            assert_eq!(args.warnings().join("\n").contains("chmod 600"), is_world_readable);
            assert_eq!(
                args.secret.as_ref().unwrap().secret,
                Secret::parse(b"hunter2 hunter2 hunter2").unwrap()
            );
            assert!(!format!("{args:?}").contains("hunter2"));
        }
    }

    #[test]
    fn listening_beyond_this_machine_is_pointed_out() {
        let dir = tempfile::tempdir().unwrap();
        let notes = |sets: &[&str]| {
            let mut command = command(&dir, free_port());
            command.listen = command.listen.map(|listen| listen.replace("127.0.0.1", "0.0.0.0"));
            command.set = sets.iter().map(|set| (*set).to_owned()).collect();
            NodeArgs::resolve(&command).unwrap().warnings().join("\n")
        };
        assert!(notes(&[]).contains("protected mode: clients"));
        assert!(notes(&["protected-mode=no"]).contains("can read and change everything"));
        assert!(!notes(&["requirepass=x"]).contains("protected mode"));
        assert!(notes(&[]).contains("--announce"));
        let local = NodeArgs::resolve(&command(&dir, free_port())).unwrap();
        assert!(local.warnings().is_empty());
    }
}
