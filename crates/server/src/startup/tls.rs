//! Connects TLS to the parameters of a node or a proxy.

use std::sync::Arc;

use quorate_cluster::config::{Change, Config};
use quorate_replica::handshake_refusal;
use quorate_tls::Tls;

/// Loads the files that the parameters name, and reloads them at each CONFIG SET of a `tls-*` parameter.
pub(crate) fn load(config: &Config) -> anyhow::Result<Arc<Tls>> {
    let current = config.clone();
    let tls = Tls::new(Box::new(move |name| value_after(&current, &[], name)), handshake_refusal);
    let tls = Arc::new(tls.map_err(|(name, why)| anyhow::anyhow!("{name}: {why}"))?);

    let current = config.clone();
    config.add_validator(move |changes| match changes.iter().any(concerns_tls) {
        true => Tls::validate(&|name| value_after(&current, changes, name)),
        false => Ok(()),
    });
    let weak = Arc::downgrade(&tls);
    config.on_change(move |change| {
        if let Some(tls) = weak.upgrade().filter(|_| concerns_tls(change)) {
            tls.reload(true);
        }
    });
    Ok(tls)
}

fn concerns_tls(change: &Change) -> bool {
    change.name.starts_with("tls-")
}

/// The value of a parameter after `changes` are applied.
fn value_after(config: &Config, changes: &[Change], name: &str) -> String {
    let changed = changes.iter().find(|change| change.name == name).map(|change| change.value.clone());
    changed.or_else(|| config.get(name)).unwrap_or_default()
}
