//! Merges the settings of a node, in increasing precedence: defaults, configuration file, environment,
//! command line. Also writes the file for CONFIG REWRITE. `paths` resolves the relative paths of a Redis
//! configuration file.
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "runs before there is an env; the configuration file is not data"
)]

mod paths;

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use quorate_client::address::host_and_port;
use quorate_cluster::check_region_name;
use quorate_cluster::config::{
    Config, Files, PREFIX, RunningConfig, Source, has_passwords, locate, password_hash, quotable_name,
    rewrite,
};
use quorate_keyspace::acl::Acl;
use quorate_session::{ConfigFile, Rewrite};

use super::flags;

pub(crate) use paths::record_socket;

/// The maximum size of a configuration file.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The merged settings of a node.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) config: Config,
    /// The command-line options, completed from the file and the environment.
    pub(crate) command: flags::Server,
    /// Warnings for the operator, such as ignored directives and their replacements.
    pub(crate) notes: Vec<String>,
}

impl Settings {
    /// Reads and merges all sources.
    pub(crate) fn read(command: &flags::Server) -> anyhow::Result<Self> {
        let config = Config::default();
        let (mut notes, disk) = (Vec::new(), Disk::default());
        let (mut variables, mut pairs) = (environment()?, command.set.clone());
        let aclfile = take_aclfile(&mut variables, &mut pairs);
        if aclfile.is_some() {
            config.expect_aclfile();
        }
        if let Some(path) = &command.config {
            let what = || format!("the configuration file {}", path.display());
            let bytes = disk.read_one(path).with_context(what)?;
            let of_file = config.read_file(&bytes, &disk).with_context(what)?;
            notes.extend(of_file.into_iter().map(|note| format!("{}: {note}", path.display())));
        }
        let dir = (config.source("dir") == Source::RedisFile).then(|| PathBuf::from(&*config.dir()));
        let of_environment =
            config.set_from_environment(variables.into_iter()).map_err(|(name, error)| {
                anyhow::Error::from(error).context(format!("the environment variable {name}"))
            })?;
        notes.extend(of_environment);
        for pair in &pairs {
            let name = || format!("--set {}", quotable_name(pair.split('=').next().unwrap_or(pair)));
            config.set_pair(pair).with_context(name)?;
            if has_passwords(pair.as_bytes()) {
                notes.push(format!(
                    "{} shows a password to every user of this host (ps): move it to the --config file or \
                     the environment",
                    name()
                ));
            }
        }
        if let Some(path) = aclfile {
            let of_file =
                config.read_aclfile(Path::new(&path), &disk).with_context(|| format!("aclfile {path}"))?;
            notes.extend(of_file.into_iter().map(|note| format!("{path}: {note}")));
        }
        notes.extend(disk.world_readable.into_inner().iter().map(|path| {
            format!("every user of this host can read the passwords in {}: chmod 640", path.display())
        }));
        if let Some(dir) = dir {
            let data_dir = command.data_dir.clone().unwrap_or_else(|| PathBuf::from(&*config.dir()));
            notes.extend(paths::resolve(&config, &dir, &data_dir)?);
            config.set_path_resolver(move |path| locate(&Disk::default(), &dir, path));
        }
        notes.extend(overridden_password(&config));
        let command = merge_options(command, &config)?;
        config.check()?;
        Ok(Self { config, command, notes })
    }
}

/// Removes `aclfile` from the environment variables and the pairs of `--set`, and returns its last value
/// unless that is empty.
fn take_aclfile(variables: &mut Vec<(String, String)>, pairs: &mut Vec<String>) -> Option<String> {
    let is_aclfile = |name: &str| name.trim().eq_ignore_ascii_case("aclfile");
    let in_variables = variables.extract_if(.., |(name, _)| is_aclfile(&name[PREFIX.len()..]));
    let in_pairs =
        pairs.extract_if(.., |pair| pair.split_once('=').is_some_and(|(name, _)| is_aclfile(name)));
    let in_pairs = in_pairs.filter_map(|pair| Some(pair.split_once('=')?.1.trim().to_owned()));
    let paths = Vec::from_iter(in_variables.map(|(_, path)| path).chain(in_pairs));
    paths.last().filter(|path| !path.is_empty()).cloned()
}

/// The environment variables that may set parameters.
fn environment() -> anyhow::Result<Vec<(String, String)>> {
    let named = std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
    let mut variables = Vec::new();
    for (name, value) in named {
        let Some(parameter) = name.strip_prefix(PREFIX).map(|rest| rest.replace('_', "-")) else { continue };
        match value.into_string() {
            Ok(value) => variables.push((name, value)),
            Err(_) => ensure!(
                quorate_cluster::config::find(&parameter).is_none(),
                "the environment variable {name} is not UTF-8"
            ),
        }
    }
    Ok(variables)
}

/// A `user default` line replaces `requirepass`, as in Redis. Returns a warning if that drops the password.
fn overridden_password(config: &Config) -> Option<String> {
    let password = config.requirepass();
    let hash = format!("#{}", password_hash(password.as_bytes())).into_bytes();
    let user = config.users().into_iter().find(|user| user.name == b"default")?;
    (!password.is_empty() && !user.rules.contains(&hash)).then(|| {
        "requirepass is ignored: the `user default` line replaces it and does not include that password"
            .to_owned()
    })
}

/// Stores the command-line options as parameters, overriding other sources, so that CONFIG GET shows them.
/// Returns the merged options.
fn merge_options(command: &flags::Server, config: &Config) -> anyhow::Result<flags::Server> {
    let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
    let role = command.role.map(|role| format!("{role:?}").to_lowercase());
    let options = [
        ("http-listen", command.http_listen.clone()),
        ("announce", command.announce.clone()),
        (
            "join",
            Some([&command.join[..], &command.follow].concat().join(" ")).filter(|join| !join.is_empty()),
        ),
        ("region", command.region.clone()),
        ("region-arbiter", Some(command.region_arbiter.join(" ")).filter(|arbiter| !arbiter.is_empty())),
        ("origin", Some(command.origin.join(" ")).filter(|origin| !origin.is_empty())),
        ("cluster-secret-file", path(&command.cluster_secret_file)),
        ("zone", command.zone.clone()),
        ("role", role),
        ("shards", command.shards.map(|shards| shards.to_string())),
        ("cores", command.cores.map(|cores| cores.to_string())),
        ("node-id", command.node_id.map(|id| id.to_string())),
    ];
    for (name, value) in options {
        if let Some(value) = value {
            config.set_at_start(name, &value).with_context(|| format!("--{name}"))?;
        }
    }
    let given = |name| config.get(name).filter(|value| !value.is_empty());
    let if_set = |name| config.get(name).filter(|_| config.source(name) != Source::Default);
    let words =
        |text: String| text.split([' ', ',']).filter(|word| !word.is_empty()).map(str::to_owned).collect();
    check_region_name(&config.region()).map_err(anyhow::Error::msg).context("--region")?;
    ensure!(
        command.follow.is_empty() || given("region").is_some(),
        "--follow needs --region, the name of the standby region"
    );
    let arbiters: Vec<String> = given("region-arbiter").map(words).unwrap_or_default();
    for addr in arbiters {
        host_and_port(addr.strip_prefix("rediss://").unwrap_or(&addr)).context("--region-arbiter")?;
    }
    Ok(flags::Server {
        http_listen: given("http-listen"),
        announce: given("announce"),
        join: given("join").map(words).unwrap_or_default(),
        cluster_secret_file: given("cluster-secret-file").map(PathBuf::from),
        zone: if_set("zone"),
        role: if_set("role").and_then(|role| flags::parse_role(&role).ok()),
        node_id: given("node-id").and_then(|id| id.parse().ok()).filter(|id| *id > 0),
        ..command.clone()
    })
}

fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "it is larger than 16 MiB");
    Ok(bytes)
}

/// Reads the configuration file and its includes.
#[derive(Default)]
struct Disk {
    /// The world-readable files that contain passwords.
    world_readable: RefCell<Vec<PathBuf>>,
}

impl Disk {
    fn read_one(&self, path: &Path) -> anyhow::Result<Vec<u8>> {
        let bytes = read(path)?;
        if has_passwords(&bytes) && fs::metadata(path)?.mode() & 0o004 != 0 {
            self.world_readable.borrow_mut().push(path.to_path_buf());
        }
        Ok(bytes)
    }
}

impl Files for Disk {
    fn glob(&self, dir: &Path, pattern: &str) -> Result<Vec<PathBuf>, String> {
        let mut found = vec![dir.to_path_buf()];
        for part in Path::new(pattern) {
            let part = part.to_string_lossy();
            let mut next = Vec::new();
            for parent in found {
                match part.contains(['*', '?', '[']) {
                    true => next.extend(matching(&parent, &part)?),
                    false => next.push(parent.join(&*part)),
                }
            }
            found = next;
        }
        // An unreadable file is kept, so that it causes an error instead of being skipped.
        found.retain(|path| !fs::symlink_metadata(path).is_err_and(|error| is_absent(&error)));
        Ok(found)
    }

    fn canonical(&self, path: &Path) -> Option<PathBuf> {
        fs::canonicalize(path).ok()
    }

    fn read(&self, path: &Path) -> Result<Vec<u8>, String> {
        self.read_one(path).map_err(|error| format!("{error:#}"))
    }
}

/// The entries of a directory whose names match, in order. A wildcard does not match a leading dot.
fn matching(dir: &Path, pattern: &str) -> Result<Vec<PathBuf>, String> {
    let entries = match fs::read_dir(Path::new(".").join(dir)) {
        Ok(entries) => entries,
        Err(error) if is_absent(&error) => return Ok(Vec::new()),
        Err(error) => return Err(format!("{}: {error}", dir.display())),
    };
    // The shell negates a character class with `!`, but key patterns use `^`.
    let pattern = pattern.replace("[!", "[^");
    let is_match =
        |name: &str| (pattern.starts_with('.') || !name.starts_with('.')) && glob_matches(&pattern, name);
    let names = entries.filter_map(Result::ok).map(|entry| entry.file_name());
    let mut found: Vec<PathBuf> =
        names.filter(|name| is_match(&name.to_string_lossy())).map(|name| dir.join(name)).collect();
    found.sort();
    Ok(found)
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

fn glob_matches(pattern: &str, name: &str) -> bool {
    quorate_keyspace::glob::Glob::new(pattern.as_bytes()).matches(name.as_bytes()).unwrap_or(false)
}

/// The file that the node was started with, for CONFIG REWRITE.
pub(crate) fn config_file(path: PathBuf) -> ConfigFile {
    let shown = path.display().to_string();
    let rewrite: Rewrite = Box::new(move |config, users| {
        let path = path.clone();
        Box::pin(async move {
            let work = tokio::task::spawn_blocking(move || rewrite_file(&path, &config, &users));
            let result = work.await.map_err(|error| error.to_string())?;
            result.map_err(|error| format!("{error:#}"))
        })
    });
    ConfigFile { path: shown, rewrite }
}

/// Rewrites the configuration file atomically.
fn rewrite_file(path: &Path, config: &Config, users: &Arc<Acl>) -> anyhow::Result<()> {
    // Replaces the target of a symlink, not the link.
    let path = fs::canonicalize(path).with_context(|| path.display().to_string())?;
    let what = || path.display().to_string();
    let old = read(&path).with_context(what)?;
    let Some(text) = rewrite(&old, &Disk::default(), &RunningConfig { config, users }).with_context(what)?
    else {
        return Ok(());
    };
    ensure!(
        text.len() as u64 <= FILE_BYTES_MAX,
        "{} is unchanged: it would be larger than 16 MiB, and the node could not start with it",
        what()
    );
    let dir = path.parent().unwrap_or(Path::new("/"));
    let replace = || -> io::Result<()> {
        let metadata = fs::metadata(&path)?;
        let mut new = tempfile::NamedTempFile::with_prefix_in(".quorate-config-", dir)?;
        new.write_all(text.as_bytes())?;
        let own = new.as_file().metadata()?;
        if (own.uid(), own.gid()) != (metadata.uid(), metadata.gid()) {
            chown(new.path(), Some(metadata.uid()), Some(metadata.gid()))?;
        }
        new.as_file().set_permissions(metadata.permissions())?;
        new.as_file().sync_all()?;
        new.persist(&path).map_err(|error| error.error)?;
        File::open(dir)?.sync_all()
    };
    replace().with_context(|| format!("{} is unchanged: its directory must be writable, too", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::startup::args::Role;

    fn settings(dir: &Path, text: &str, change: impl FnOnce(&mut flags::Server)) -> anyhow::Result<Settings> {
        let path = dir.join("file.conf");
        fs::write(&path, text)?;
        let mut command = flags::Server { config: Some(path), ..flags::Server::default() };
        change(&mut command);
        Settings::read(&command)
    }

    #[test]
    fn the_command_line_overrides_options_in_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let text = "join 10.0.0.1:6379,10.0.0.2:6379\nzone a\nrole reader\nnode-id 5\nport 7000\n";
        let read = settings(dir.path(), text, |command| command.zone = Some("b".into())).unwrap();
        let command = &read.command;
        assert_eq!(command.join, ["10.0.0.1:6379", "10.0.0.2:6379"]);
        assert_eq!(
            (command.zone.as_deref(), command.role, command.node_id),
            (Some("b"), Some(Role::Reader), Some(5))
        );
        assert_eq!((read.config.get("zone").as_deref(), read.config.port()), (Some("b"), 7000));
        let read = settings(dir.path(), text, |command| command.role = Some(Role::Data)).unwrap();
        assert_eq!(read.command.role, Some(Role::Data));
    }

    #[test]
    fn files_include_others_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let parts = dir.path().join("conf.d");
        fs::create_dir(&parts).unwrap();
        for (name, text) in [("b.conf", "maxclients 2"), ("a.conf", "maxclients 1"), ("c.txt", "nonsense")] {
            fs::write(parts.join(name), text).unwrap();
        }
        let text =
            format!("include {}/*.conf\ninclude {}/none/*.conf\n", parts.display(), dir.path().display());
        assert_eq!(settings(dir.path(), &text, |_| ()).unwrap().config.maxclients(), 2);
        let bad = format!("\ninclude {}", parts.join("c.txt").display());
        let error = format!("{:#}", settings(dir.path(), &bad, |_| ()).unwrap_err());
        assert!(
            error.contains("file.conf: ") && error.contains("c.txt: line 1: unknown parameter"),
            "{error}"
        );
        let missing = format!("{:#}", settings(dir.path(), "include /none.conf", |_| ()).unwrap_err());
        assert!(missing.contains("line 1: include: /none.conf"), "{missing}");
    }

    #[test]
    fn includes_follow_dir_and_report_no_match() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("da[t]a");
        for (name, text) in
            [("a/1.conf", "maxclients 1"), ("b/2.conf", "maxclients 2\nhz 900"), ("b/3.conf", "x")]
        {
            fs::create_dir_all(data.join(name).parent().unwrap()).unwrap();
            fs::write(data.join(name), text).unwrap();
        }
        fs::write(data.join("users.acl"), "user app on nopass alldbs +get").unwrap();
        let text = format!(
            "aclfile users.acl\ndir {}\ndir ./\ninclude */[!3].conf\ninclude c/*.conf",
            data.display()
        );
        let Settings { config, notes, .. } = settings(dir.path(), &text, |_| ()).unwrap();
        assert_eq!((config.maxclients(), config.users().len(), Path::new(&*config.dir())), (2, 1, &*data));
        for part in ["b/2.conf: line 2: hz 900", "c/*.conf matches no file", "users.acl: line 1: user app"] {
            assert!(notes.concat().contains(part), "{part}: {notes:?}");
        }
        config.set("tls-cert-file", "new.crt").unwrap();
        assert_eq!(config.get("tls-cert-file").map(PathBuf::from), Some(data.join("new.crt")));
    }

    #[test]
    fn a_password_that_a_user_line_replaces_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        for (rule, is_reported) in [("nopass", true), (">other", true), (">s3cret", false)] {
            let text = format!("requirepass s3cret\nuser default on {rule}");
            let notes = settings(dir.path(), &text, |_| ()).unwrap().notes.concat();
            assert!(
                notes.contains("requirepass is ignored") == is_reported && !notes.contains("s3cret"),
                "{notes}"
            );
        }
    }

    /// Kubernetes sets such variables for a Service, and clap would read one before any code could ignore it.
    #[test]
    fn no_option_has_the_variable_of_a_service_link() {
        let mut commands = vec![<crate::cli::Cli as clap::CommandFactory>::command()];
        while let Some(command) = commands.pop() {
            for name in command.get_arguments().filter_map(|option| option.get_env()?.to_str()) {
                assert!(!quorate_cluster::config::is_service_link(name, "tcp://10.0.0.1:6379"), "{name}");
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn passwords_that_all_can_see_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let notes = |mode, text: &str, set: &str| {
            let path = dir.path().join("file.conf");
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let command =
                flags::Server { config: Some(path), set: vec![set.into()], ..flags::Server::default() };
            Settings::read(&command).unwrap().notes.concat()
        };
        assert!(notes(0o644, "requirepass s3cret", "maxclients=5").contains("file.conf: chmod 640"));
        assert_eq!(notes(0o640, "requirepass s3cret", "maxclients=5"), "");
        assert_eq!(notes(0o644, "port 7000", "maxclients=5"), "");
        let shown = notes(0o644, "port 7000", "requirepass=s3cret");
        assert!(shown.contains("--set requirepass shows a password") && !shown.contains("s3cret"), "{shown}");
    }

    #[test]
    fn a_rewritten_file_keeps_its_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let config = settings(dir.path(), "# Mine\nmaxclients 5\n", |_| ()).unwrap().config;
        let (path, link) = (dir.path().join("file.conf"), dir.path().join("link"));
        std::os::unix::fs::symlink(&path, &link).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        config.set("maxclients", "6").unwrap();
        rewrite_file(&link, &config, &Arc::default()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "# Mine\nmaxclients 6\n");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "nothing else is left");
    }
}
