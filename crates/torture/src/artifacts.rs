//! The files that a run leaves in its directory for debugging.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::Path;

use anyhow::Context;
use clap::ValueEnum;
use quorate_checkers::Violation;

use crate::clients::ClientHistory;
use crate::faults::{FaultKind, FaultRecord};
use crate::report::Report;
use crate::{Target, cli};

/// The data that is written to the run directory.
pub(crate) struct Artifacts {
    pub(crate) client_histories: Vec<ClientHistory>,
    pub(crate) faults: Vec<FaultRecord>,
    pub(crate) violations: Vec<Violation>,
}

const README: &str = "\
Results of `quorate torture`
============================

report.json     the verdict for each promise, its first violations, and all statistics
violations.txt  all violations
history.jsonl   every operation, one JSON object per line: client, connection, node, the times of request and reply
                (nanoseconds since the clients started), the request and the reply
faults.jsonl    the injected faults and their times
node-*/         each node's log (quorate.log) and its data directory as the node left it (disk/data in runs with
                disk faults)
backups/        the continuous backups of the run
restored/       a node that was restored from them to a random point in time

How to find the cause
---------------------

1. violations.txt names a key, and usually a client and a time. List all operations on that key:
       grep '\"note\":123' history.jsonl          (also: register, counter, list, key, job, document, batch)
   They are sorted by \"begin\".
2. faults.jsonl shows what happened just before. The node logs use wall-clock time; the history starts at about
   the time when the last node reports that it is serving.
3. The same seed produces the same faults at about the same times. The command is below.

Please report the violation and attach this directory. A broken promise is the most serious kind of bug.
";

impl Artifacts {
    pub(crate) fn write(&self, dir: &Path, report: &Report, command: &cli::Torture) -> anyhow::Result<()> {
        let again = command_line(report, command);
        fs::write(dir.join("README.txt"), format!("{README}\nTo repeat the run:\n    {again}\n"))?;
        fs::write(dir.join("report.json"), serde_json::to_string_pretty(report)? + "\n")?;
        let violations: Vec<String> =
            self.violations.iter().map(|violation| format!("{violation}\n")).collect();
        fs::write(dir.join("violations.txt"), violations.concat())?;
        write_lines(&dir.join("faults.jsonl"), self.faults.iter())?;
        let mut events: Vec<_> =
            self.client_histories.iter().flat_map(|client_history| &client_history.events).collect();
        events.sort_by_key(|event| event.begin);
        write_lines(&dir.join("history.jsonl"), events.into_iter())
    }
}

/// The command that repeats a run.
fn command_line(report: &Report, command: &cli::Torture) -> String {
    let all = FaultKind::value_variants().iter().map(|kind| kind.name());
    let faults: Vec<&str> = all.filter(|kind| !report.faults_left_out.contains_key(kind)).collect();
    let Report { seconds, nodes, clients, seed, target, network, shards, .. } = report;
    let mut parts = vec![format!(
        "quorate torture --seconds {seconds} --nodes {nodes} --clients {clients} --seed {seed} --network \
         {network} --faults {}",
        faults.join(",")
    )];

    // Several options conflict with `--target`, even with its default.
    parts.extend((command.target != Target::Quorate).then(|| format!("--target {target}")));
    let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    parts.extend((*shards > 1).then(|| format!("--shards {shards}")));
    parts.extend(command.set.iter().map(|pair| format!("--set {}", quoted(pair))));
    parts.extend(command.ignore_fsync.then(|| "--ignore-fsync".to_owned()));
    parts.extend(command.tls.then(|| "--tls".to_owned()));
    if let Some(old) = &command.upgrade_from {
        parts.push(format!("--upgrade-from {}", quoted(&old.to_string_lossy())));
    }
    parts.join(" ")
}

fn write_lines<T: serde::Serialize>(path: &Path, items: impl Iterator<Item = T>) -> anyhow::Result<()> {
    let mut out = BufWriter::new(File::create(path).with_context(|| path.display().to_string())?);
    for item in items {
        serde_json::to_writer(&mut out, &item)?;
        out.write_all(b"\n")?;
    }
    Ok(out.flush()?)
}
