//! The metrics of the tables and users in `client_limits`.

use super::page::{Kind, Page};
use haypile_base::meter::{self, Counts};

type Figure = (&'static str, Kind, &'static str, fn(&Counts) -> u64);

const FIGURES: [Figure; 6] = [
    ("haypile_limit_commands_total", Kind::Counter, "Commands counted for a limit.", |of| of.commands),
    ("haypile_limit_bytes_total", Kind::Counter, "Bytes of their arguments and replies.", |of| of.bytes),
    ("haypile_limit_slowed_total", Kind::Counter, "Commands that waited at a limit.", |of| of.slowed),
    ("haypile_limit_refused_total", Kind::Counter, "Commands refused at a limit.", |of| of.refused),
    ("haypile_limit_connections", Kind::Gauge, "Connections counted for a limit.", |of| of.connections),
    ("haypile_limit_connections_rejected_total", Kind::Counter, "Connections closed at a limit.", |of| {
        of.refused_connections
    }),
];

pub fn samples(page: &mut Page) {
    let all: Vec<_> = meter::all().iter().map(|meter| (meter.tenant.to_string(), meter.counts())).collect();
    for (name, kind, help, figure) in FIGURES.into_iter().filter(|_| !all.is_empty()) {
        page.by_label((name, kind, help), "limit", all.iter().map(|(tenant, of)| (tenant, figure(of))));
    }
}
