//! What is kept, for whoever restores it.

use std::cell::RefCell;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use quorate_env::Env;
use quorate_replica::archive::{Archive, Files, Name, Packing};
use quorate_replica::undo::From;
use quorate_replica::{Identity, recover};
use tempfile::NamedTempFile;

use super::packing::unpack;
use super::store::Store;

/// What somebody means by `from`: a stopped node's folder, a place for backups, or one backup. `keys`: the file with the secret keys of
/// encrypted ones.
pub(crate) fn look(env: &Env, from: &str, keys: Option<PathBuf>) -> anyhow::Result<From> {
    let path = Path::new(from);
    let archive = |place: &str, one: Option<Name>| -> anyhow::Result<From> {
        let found =
            Found { store: Store::open(place)?, place: place.to_owned(), keys, unpacked: RefCell::default() };
        Ok(From::Backups(Archive::open(env, Box::new(found), one)?))
    };
    let (place, last) = from.trim_end_matches('/').rsplit_once('/').unwrap_or((".", from));
    let one = Name::parse(last).filter(Name::is_backup);
    if from.starts_with("s3://") || path.is_file() && one.is_some() {
        return match one {
            Some(one) => archive(if place.is_empty() { "/" } else { place }, Some(one)),
            None => archive(from, None),
        };
    }
    match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => anyhow::bail!("there is no {from}"),
        Err(error) => Err(error).with_context(|| format!("cannot read {from}")),
        Ok(about) if !about.is_dir() => Ok(From::File(path.to_owned())),
        Ok(_) if Identity::is_missing(env, path)? => archive(from, None),
        Ok(_) => {
            recover::lock(env, path).context("give a copy of a data folder, or that of a stopped node")?;
            Ok(From::Node(path.to_owned()))
        }
    }
}

struct Found {
    store: Store,
    place: String,
    keys: Option<PathBuf>,
    /// The one that was opened last.
    unpacked: RefCell<Option<NamedTempFile>>,
}

impl Files for Found {
    fn names(&self) -> io::Result<Vec<Name>> {
        let found = self.store.list(None).map_err(as_io)?;
        Ok(found.into_iter().map(|stored| stored.name).collect())
    }

    fn open(&self, name: &Name) -> io::Result<PathBuf> {
        if let (Store::Folder(dir), false) = (&self.store, name.packing != Packing::default()) {
            return Ok(dir.join(name.to_string()));
        }
        // Its room is needed for the next one.
        self.unpacked.take();
        let mut file = tempfile::Builder::new().prefix("quorate-restore-").tempfile()?;
        let packed = self.store.read(name);
        let keys = self.keys.as_deref();
        packed
            .and_then(|packed| unpack(packed, name.packing, keys, file.as_file_mut()))
            .with_context(|| self.store.place_of(name))
            .map_err(as_io)?;
        let path = file.path().to_owned();
        *self.unpacked.borrow_mut() = Some(file);
        Ok(path)
    }

    fn place(&self) -> String {
        self.place.clone()
    }
}

/// With all its causes: whoever shows it shows no more than its text.
fn as_io(error: anyhow::Error) -> io::Error {
    io::Error::other(format!("{error:#}"))
}
