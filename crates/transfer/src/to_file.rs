//! `quorate export`: writes the RDB file that a Redis replica would receive in a full sync, from a running
//! cluster or from a backup.

use std::fs;
use std::io::{BufWriter, Seek, Write};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use quorate_backup::location;
use quorate_data::rdb::file::Writer;
use quorate_keyspace::psync::{LEFT_OUT, RdbFile};
use quorate_replica::recovery::point_in_time::{self, RecoveryTarget};
use tempfile::NamedTempFile;

use crate::checkpoint::KEY;
use crate::indexes::Saved;
use crate::options::Export;
use crate::progress::{ProgressMeter, print_line};
use crate::rdb::{self, Item};
use crate::replication_link::ReplicationLink;

/// Runs `quorate export`. The file gets its final name only when it is complete and synced.
pub fn export(command: &Export) -> anyhow::Result<ExitCode> {
    let (path, name) = (&command.file, command.file.display());
    ensure!(!path.exists(), "{name} already exists, and was not overwritten");
    let dir = path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
    let mut file = NamedTempFile::new_in(dir).with_context(|| format!("cannot write {name}"))?;
    let (mut meter, mut lacks) = (ProgressMeter::new("exporting", 0), Vec::new());
    let (mut module_keys, mut indexes) = (0, Saved::default());
    let look = |item: Item<'_>| {
        match item {
            Item::Key(key) => {
                ensure!(
                    *key.name != *KEY,
                    "an import into this cluster is not finished: keys may be missing, and TTLs may be \
                     postponed"
                );
                meter.add(1);
                module_keys += u64::from(key.is_of_module());
            }
            Item::Aux(name, text) if name == LEFT_OUT.as_bytes() => {
                lacks.push(text.escape_ascii().to_string())
            }
            Item::Aux(name, value) => indexes.add(&name, &value)?,
            _ => {}
        }
        Ok(())
    };
    let end = if let Some(addr) = &command.addr {
        let (addr, login) = command.login.resolve_all_databases("--addr", addr)?;
        let mut link = ReplicationLink::open(&addr, &login, true, &|| false)?;
        let context = || format!("no file was written: {addr}");
        match link.psync(None) {
            Ok(_) => link.read_rdb(&mut file, look).with_context(context)?,
            // No node has all shards of a spread cluster, but a backup does.
            Err(error) if format!("{error:#}").contains("does not hold all shards") => {
                let backup = tempfile::tempdir_in(dir)?;
                quorate_backup::back_up_to(&login, &addr, backup.path()).with_context(context)?;
                export_backup(&backup.path().to_string_lossy(), command, &mut file)?;
                rdb::read(&mut file, None, look)?
            }
            Err(error) => return Err(error).with_context(context),
        }
    } else {
        export_backup(command.from.as_deref().context("--addr or --from")?, command, &mut file)?;
        rdb::read(&mut file, None, look)?
    };
    if !lacks.is_empty() {
        let lacks = lacks.join(", and ");
        ensure!(
            command.skip_unsupported,
            "no file was written: an RDB file cannot hold {lacks}. Use --skip-unsupported to skip them"
        );
        print_line(format!("left out: {lacks}"));
    }
    file.as_file().set_len(end.len)?;
    if module_keys > 0 && command.skip_modules {
        file = without_modules(file, dir).with_context(|| format!("cannot write {name}"))?;
        meter.done -= module_keys;
        print_line(format!("left out: {module_keys} JSON documents and filters"));
    } else if module_keys > 0 {
        print_line(format!(
            "WARNING: the file has {module_keys} JSON documents and filters. A server without their modules \
             (ReJSON, bf) cannot load it. Use --skip-modules to skip them"
        ));
    }
    file.as_file().sync_all()?;
    let bytes = file.persist_noclobber(path)?.metadata()?.len();
    fs::File::open(dir)?.sync_all()?;
    print_line(format!("{name}: {} keys, {bytes} bytes", meter.done));
    indexes.print();
    Ok(ExitCode::SUCCESS)
}

/// Copies an RDB file without its documents and filters.
fn without_modules(mut file: NamedTempFile, dir: &Path) -> anyhow::Result<NamedTempFile> {
    let (mut out, mut writer) = (BufWriter::new(NamedTempFile::new_in(dir)?), Writer::default());
    file.rewind()?;
    rdb::read(file, None, |item| {
        match item {
            Item::Key(key) if key.is_of_module() => {}
            Item::Key(key) => writer.serialized_key(key.db, &key.name, key.serialized(), key.expire_at_ms),
            Item::Function(code) => writer.function(&code),
            Item::Aux(name, text) => writer.aux(str::from_utf8(&name)?, &text),
            Item::Unsupported(kind, _) => bail!("this release cannot copy {kind}"),
        }
        Ok(out.write_all(&writer.take())?)
    })?;
    out.write_all(&writer.finish())?;
    Ok(out.into_inner()?)
}

/// Converts a backup, and rewinds `out`.
fn export_backup(from: &str, command: &Export, out: &mut (impl Write + Seek)) -> anyhow::Result<()> {
    let env = quorate_env::real::env().context("cannot start the disk threads")?;
    let from = location::open(&env, from, &command.read)?;
    let mut note = |remark| drop(writeln!(std::io::stderr(), "quorate: {remark}"));
    let mut state = point_in_time::state_at_with_notes(&env, from, RecoveryTarget::Newest, &mut note)?;
    let (mut file, mut is_done) = (RdbFile::new(&state), false);
    state.psync_source().begin_full_sync(0);
    while !is_done {
        let slice = state.psync_source().slice(0)?;
        is_done = slice.is_last;
        out.write_all(&file.write(slice))?;
    }
    out.write_all(&file.finish().0)?;
    Ok(out.rewind()?)
}
