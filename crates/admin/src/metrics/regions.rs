//! The metrics of an active-active region.

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use quorate_session::{ActiveRegion, ActiveRegions};

use super::label::label;

type Figure = fn(&ActiveRegion) -> f64;

const OF_REGIONS: [(&str, &str, Figure); 4] = [
    (
        "region_connected",
        "1 if the writes of another active-active region arrive, directly or through a third one",
        |region| f64::from(["connected", "relayed", "merging"].contains(&region.state)),
    ),
    (
        "region_lag_seconds",
        "All writes of another active-active region that are older than this are applied here",
        |region| region.lag_ms as f64 / 1000.0,
    ),
    (
        "region_backlog_bytes",
        "Writes of this region that another active-active region has not confirmed",
        |region| region.backlog_bytes as f64,
    ),
    ("region_clock_offset_seconds", "How far the clock of another active-active region is ahead", |region| {
        region.clock_offset_ms as f64 / 1000.0
    }),
];

pub(super) fn encode(all: &ActiveRegions, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    for (name, help, figure) in OF_REGIONS {
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for region in all.regions.iter().filter(|region| region.state != "self") {
            ConstGauge::new(figure(region))
                .encode(family.encode_family(&[("region", label(region.name.as_bytes()))])?)?;
        }
    }
    let help = "Writes that have lost a conflict between active-active regions, by reason";
    let mut family = encoder.encode_descriptor("region_conflicts", help, None, MetricType::Counter)?;
    for (reason, count) in &all.conflicts {
        ConstCounter::new(*count).encode(family.encode_family(&[("reason", *reason)])?)?;
    }
    let gauges = [
        (
            "region_unsettled_keys",
            "Keys that keep a history for merging with other active-active regions",
            all.unsettled.0 as f64,
        ),
        (
            "region_unsettled_bytes",
            "Memory of those histories, which maxmemory does not count",
            all.unsettled.1 as f64,
        ),
        (
            "region_changeset_bytes",
            "Writes that this node retains for active-active regions; region-backlog-max limits those of its \
             own region",
            all.retained_bytes as f64,
        ),
    ];
    for (name, help, value) in gauges {
        ConstGauge::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
    }
    Ok(())
}
