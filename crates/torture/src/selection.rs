//! Selects the kinds of faults for a run, and records why the others are left out.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;

use crate::disks::Disks;
use crate::faults::FaultKind;
use crate::{Target, cli};

/// The reason for a fault that `--faults` does not name.
pub(crate) const NOT_ASKED_FOR: &str = "not asked for";

/// The kinds of faults of a run, and the disks that they need.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub(crate) kinds: Vec<FaultKind>,
    /// The reason why each other kind is left out, by name.
    pub(crate) left_out: BTreeMap<&'static str, String>,
    /// Present if a disk fault is selected.
    pub(crate) disks: Option<Disks>,
}

impl Selection {
    /// Selects the requested faults, or all that this machine supports. Mounts the disks for the node
    /// directories under `dir`. Fails if an explicitly requested fault is not available.
    pub(crate) fn new(command: &cli::Torture, dir: &Path, seed: u64) -> anyhow::Result<Self> {
        let mut selection = Self::default();
        let mut disks = None;
        for kind in FaultKind::value_variants() {
            let named = command.faults.contains(kind);
            let mut reason = reason_against(*kind, command);
            if reason.is_none() && kind.needs_disks() {
                let attempt = disks.get_or_insert_with(|| mount(command, dir, seed));
                reason = attempt.as_ref().err().cloned();
            }
            match reason {
                Some(reason) if named => bail!("--faults {}: {reason}", kind.name()),
                Some(reason) => drop(selection.left_out.insert(kind.name(), reason)),
                None => selection.kinds.push(*kind),
            }
        }
        selection.disks = disks.and_then(Result::ok);
        if command.ignore_fsync && !selection.kinds.contains(&FaultKind::PowerLoss) {
            let reason = selection
                .left_out
                .get(FaultKind::PowerLoss.name())
                .context("every fault is either selected or left out")?;
            bail!("--ignore-fsync needs the fault power-loss: {reason}");
        }
        Ok(selection)
    }

    /// Leaves out the faults of the network. Fails if one was explicitly requested.
    pub(crate) fn leave_out_network_faults(
        &mut self,
        command: &cli::Torture,
        reason: &str,
    ) -> anyhow::Result<()> {
        let is_of_network =
            |kind: &mut FaultKind| matches!(kind, FaultKind::Partition | FaultKind::OneWay | FaultKind::Slow);
        for kind in self.kinds.extract_if(.., is_of_network) {
            ensure!(!command.faults.contains(&kind), "--faults {}: {reason}", kind.name());
            self.left_out.insert(kind.name(), reason.to_owned());
        }
        Ok(())
    }
}

fn mount(command: &cli::Torture, dir: &Path, seed: u64) -> Result<Disks, String> {
    let dirs: Vec<_> =
        (1..=command.nodes * command.regions).map(|id| dir.join(format!("node-{id}"))).collect();
    Disks::mount(&dirs, seed).map_err(|error| format!("{error:#}"))
}

/// Returns the reason why the options rule out a kind of fault. It does not check the capabilities of this
/// machine.
fn reason_against(kind: FaultKind, command: &cli::Torture) -> Option<String> {
    let named = command.faults.contains(&kind);
    let everysec = command.set.iter().any(|pair| pair == "appendfsync=everysec");
    let lacks = match kind {
        FaultKind::KillAll
        | FaultKind::Move
        | FaultKind::ZoneLoss
        | FaultKind::DamageSeveral
        | FaultKind::MajorityLoss
            if command.regions > 1 =>
        {
            Some("not available with --regions 2")
        }
        FaultKind::Move if command.shards.is_none_or(|shards| shards < 2) => Some("there is only one shard"),
        FaultKind::ZoneLoss if command.nodes < 5 => Some("it needs five nodes"),
        FaultKind::MajorityLoss if command.nodes < 3 => Some("it needs three nodes"),
        _ => None,
    };
    if !named && (!command.faults.is_empty() || lacks.is_some() || kind == FaultKind::MajorityLoss) {
        Some(NOT_ASKED_FOR.into())
    } else if let Some(reason) = lacks {
        Some(reason.into())
    } else if command.nodes * command.regions == 1 && kind.needs_others() {
        Some("there is only one node".into())
    } else if command.nodes < 3 && matches!(kind, FaultKind::Damage | FaultKind::DamageSeveral) {
        Some("replacing a node with corrupted data needs a majority of other nodes".into())
    } else if command.target != Target::Quorate && (kind.needs_disks() || kind == FaultKind::MajorityLoss) {
        Some("only for Quorate".into())
    } else if kind == FaultKind::PowerLoss && everysec && !named {
        Some("appendfsync=everysec may lose the last second of writes when several nodes lose power".into())
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        command: cli::Torture,
    }

    fn select(args: &str) -> Result<Selection, String> {
        let Line { command } = Line::parse_from(["torture"].into_iter().chain(args.split_ascii_whitespace()));
        let dir = tempfile::tempdir().unwrap();
        Selection::new(&command, dir.path(), 1).map_err(|error| error.to_string())
    }

    #[test]
    fn every_kind_is_there_or_left_out_with_a_reason() {
        let count = FaultKind::value_variants().len();
        for args in ["", "--nodes 1", "--faults kill,slow", "--set appendfsync=everysec"] {
            let selection = select(args).unwrap();
            assert_eq!(selection.kinds.len() + selection.left_out.len(), count, "{args}: {selection:?}");
            assert!(selection.kinds.contains(&FaultKind::Kill));
            assert_eq!(selection.disks.is_some(), selection.kinds.iter().any(|kind| kind.needs_disks()));
        }
        assert!(select("--nodes 1").unwrap().left_out["partition"].contains("one node"));
        assert!(select("--set appendfsync=everysec").unwrap().left_out["power-loss"].contains("everysec"));
        let some = select("--faults kill,slow").unwrap();
        assert_eq!((some.kinds, some.disks.is_none()), (vec![FaultKind::Kill, FaultKind::Slow], true));
    }

    #[test]
    fn a_requested_but_unavailable_fault_is_an_error() {
        assert!(select("--nodes 1 --faults partition").unwrap_err().contains("only one node"));
        assert!(select("--faults kill --ignore-fsync").unwrap_err().contains("not asked for"));
        let redis = select("--faults power-loss --target redis-sentinel").unwrap_err();
        assert!(redis.contains("only for Quorate"), "{redis}");
    }
}
