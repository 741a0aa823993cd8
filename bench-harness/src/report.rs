//! Renders results as one self-contained HTML page, or latencies at fixed rates as one picture.

use crate::outcome::{Compared, Curve, Outcome, Results, SecondOutcome, Side, median};
use crate::show::{self, Row};
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;

const SIZE: (u32, u32) = (860, 320);
const COLOURS: [RGBColor; 4] =
    [RGBColor(31, 119, 180), RGBColor(214, 39, 40), RGBColor(44, 160, 44), RGBColor(148, 103, 189)];
const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;max-width:900px;margin:2em auto;padding:0 1em;color:#222}\
h1{font-size:1.5em}h2{margin-top:2em;font-size:1.2em}pre{background:#f5f5f5;padding:.8em;white-space:pre-wrap;font-size:12px}\
div{overflow-x:auto}table{border-collapse:collapse;font-size:13px;white-space:nowrap}\
th,td{padding:.3em .6em;text-align:right;border-bottom:1px solid #ddd}th:first-child,td:first-child{text-align:left}\
svg{max-width:100%;height:auto}";

/// Why the page could not be made.
pub type Failed = Box<dyn std::error::Error>;

/// A line of a plot.
struct Line {
    name: String,
    points: Vec<(f64, f64)>,
}

/// What a page has before its title.
pub const START: &str = "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>";

pub const PICTURE_START: &str = "<svg class=\"haypile-bench\" xmlns=\"http://www.w3.org/2000/svg\"";

/// Renders the plots of a comparison at fixed rates, one below the other.
///
/// # Errors
/// There are none, or one cannot be drawn.
pub fn picture(results: &Results) -> Result<String, Failed> {
    let plots = match results {
        Results::Comparison { tests, .. } => rate_plots(tests)?,
        Results::Run { .. } => Vec::new(),
    };
    if plots.is_empty() {
        return Err("a picture needs runs of `compare --rates` in which all replies were right".into());
    }
    let (width, height) = (SIZE.0, SIZE.1 as usize * plots.len());
    let mut svg =
        format!("{PICTURE_START} width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\">");
    svg.push_str("<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n");
    for (plot, at) in plots.iter().zip(0..) {
        svg.push_str(&format!("<g transform=\"translate(0 {})\">{plot}</g>\n", at * SIZE.1));
    }
    Ok(svg + "</svg>\n")
}

/// For each test: p50 and p99 against the rate, and p99 over time at the highest rate.
fn rate_plots(tests: &[Compared]) -> Result<Vec<String>, Failed> {
    let mut plots = Vec::new();
    let has_several = tests.iter().any(|of| of.test != tests[0].test);
    for test in tests.chunk_by(|a, b| a.test == b.test) {
        let name = if has_several { format!("{}: ", test[0].test) } else { String::new() };
        let mut steps: Vec<_> = test.iter().filter_map(|of| Some((of.rate?, &of.sides[..]))).collect();
        steps.sort_by(|a, b| a.0.total_cmp(&b.0));
        let Some(&highest) = steps.last() else { continue };
        for (percentile, figure) in
            [("p50", (|of| of.latency.p50_us) as fn(&Outcome) -> u64), ("p99", |of| of.latency.p99_us)]
        {
            let lines = lines_of_servers(&steps, |rate, side| {
                vec![(rate, median(side.turns.iter().map(|turn| ms(figure(&turn.outcome))).collect()))]
            });
            plots.push(latency_plot(&format!("{name}{percentile} by rate"), &lines, &|rate| {
                format!("{rate:.0}/s")
            })?);
        }
        let lines = lines_of_servers(&[highest], |_, side| {
            let seconds = joined(side);
            seconds
                .iter()
                .filter(|of| of.operations > 0)
                .map(|of| (of.second as f64, ms(of.latency.p99_us)))
                .collect()
        });
        plots.push(latency_plot(&format!("{name}p99 by second at {}/s", highest.0), &lines, &|second| {
            format!("{second} s")
        })?);
    }
    plots.retain(|plot| !plot.is_empty());
    Ok(plots)
}

/// Errors are quick and missing replies have no latency, so a rate with either is named instead of drawn.
fn lines_of_servers(steps: &[(f64, &[Side])], points: impl Fn(f64, &Side) -> Vec<(f64, f64)>) -> Vec<Line> {
    let mut lines: Vec<_> =
        steps[0].1.iter().map(|of| Line { name: of.endpoint.clone(), points: Vec::new() }).collect();
    for &(rate, sides) in steps {
        for (line, side) in lines.iter_mut().zip(sides) {
            match side.turns.iter().all(|turn| turn.outcome.is_right()) {
                true => line.points.extend(points(rate, side)),
                false => line.name.push_str(&format!(", failed at {rate}/s")),
            }
        }
    }
    lines
}

/// Renders the page.
///
/// # Errors
/// A plot cannot be drawn.
pub fn page(results: &Results) -> Result<String, Failed> {
    let (title, command) = match results {
        Results::Run { command, .. } => ("haypile bench", command),
        Results::Comparison { command, .. } => ("haypile bench compare", command),
    };
    let mut html =
        format!("{START}{title}</title><style>{STYLE}</style><h1>{title}</h1><pre>{}</pre>", escape(command));
    match results {
        Results::Run { outcomes, .. } => {
            for outcome in outcomes {
                table(&mut html, &outcome.test, &show::RUN, &show::rows(outcome));
                plots(&mut html, &[(outcome.test.clone(), &outcome.curve, outcome.series.clone())])?;
            }
        }
        Results::Comparison { tests, .. } => {
            html.extend(rate_plots(tests)?);
            for test in tests {
                let rows: Vec<_> = test.sides.iter().map(show::side_row).collect();
                table(&mut html, &test.title(), &show::COMPARISON, &rows);
                let sides: Vec<_> = test
                    .sides
                    .iter()
                    .map(|side| (side.endpoint.clone(), &side.curve, joined(side)))
                    .collect();
                plots(&mut html, &sides)?;
            }
        }
    }
    html.push_str("</html>\n");
    Ok(html)
}

/// The figures of a test.
fn table(html: &mut String, test: &str, columns: &[&str], rows: &[Row]) {
    let cell = |kind: &str, text: &str| format!("<{kind}>{}</{kind}>", escape(text));
    let head: String = columns.iter().map(|column| cell("th", column)).collect();
    html.push_str(&format!("<h2>{}</h2><div><table><tr>{head}</tr>", escape(test)));
    for row in rows {
        let cells: String = row.cells.iter().map(|text| cell("td", text)).collect();
        html.push_str(&format!("<tr>{cells}</tr>"));
    }
    html.push_str("</table></div>");
    for (row, note) in rows.iter().flat_map(|row| row.notes.iter().map(move |note| (row, note))) {
        html.push_str(&format!("<p>{}: {}</p>", escape(row.cells[0].trim()), escape(note)));
    }
}

/// Joins the seconds of a server's runs to one series.
fn joined(side: &Side) -> Vec<SecondOutcome> {
    let mut all: Vec<SecondOutcome> = Vec::new();
    for turn in &side.turns {
        let from = all.last().map_or(0, |last| last.second + 1);
        let seconds = turn.outcome.series.iter();
        all.extend(seconds.map(|second| SecondOutcome { second: second.second + from, ..second.clone() }));
    }
    all
}

fn plots(html: &mut String, sides: &[(String, &Curve, Vec<SecondOutcome>)]) -> Result<(), Failed> {
    let nines = |quantile: f64| -(1.0 - quantile).log10();
    let curves = sides.iter().map(|(name, curve, _)| Line {
        name: name.clone(),
        points: curve.iter().filter(|(q, _)| *q < 1.0).map(|&(q, us)| (nines(q), ms(us))).collect(),
    });
    let percent = |nines: &f64| {
        let text = format!("{:.4}", (1.0 - 10_f64.powf(-nines)) * 100.0);
        text.trim_end_matches('0').trim_end_matches('.').to_owned() + "%"
    };
    html.push_str(&latency_plot("latency by percentile", &curves.collect::<Vec<_>>(), &percent)?);
    let over_time = |figure: fn(&SecondOutcome) -> f64| -> Vec<Line> {
        let line = |(name, _, series): &(String, &Curve, Vec<SecondOutcome>)| Line {
            name: name.clone(),
            points: series.iter().map(|second| (second.second as f64, figure(second))).collect(),
        };
        sides.iter().map(line).collect()
    };
    let seconds = |second: &f64| format!("{second:.0} s");
    html.push_str(&throughput_plot(
        &over_time(|second| second.operations as f64 / second.length_s),
        &seconds,
    )?);
    let p99 = over_time(|second| ms(second.latency.p99_us));
    html.push_str(&latency_plot("p99 by second", &p99, &seconds)?);
    Ok(())
}

/// Never 0, which a logarithmic scale cannot show.
fn ms(us: u64) -> f64 {
    (us as f64 / 1000.0).max(0.001)
}

fn bounds(lines: &[Line]) -> ((f64, f64), (f64, f64)) {
    let points = || lines.iter().flat_map(|line| &line.points);
    let most = |of: fn(&(f64, f64)) -> f64| points().map(of).fold(0.0, f64::max);
    let least = points().map(|p| p.1).fold(f64::INFINITY, f64::min);
    ((0.0, most(|p| p.0).max(1.0)), (least, most(|p| p.1)))
}

/// A plot of milliseconds on a logarithmic scale.
fn latency_plot(title: &str, lines: &[Line], x_label: &dyn Fn(&f64) -> String) -> Result<String, Failed> {
    let ((left, right), (least, most)) = bounds(lines);
    if !least.is_finite() {
        return Ok(String::new());
    }
    // The library draws no lines below the first power of ten on the axis.
    let (low, high) = (0.95 * 10_f64.powf(least.log10().floor()), most * 1.25);
    // There is a line for each multiple of a power of ten. Those without room for their names have none.
    let named: &[f64] = match (high / low).log10() {
        ..2.0 => &[1.0, 2.0, 3.0, 5.0, 7.0],
        ..4.0 => &[1.0, 2.0, 5.0],
        _ => &[1.0],
    };
    draw(title, lines, left..right, (low..high).log_scale(), x_label, &|ms| {
        let first = ms / 10_f64.powf(ms.log10().floor());
        let is_named = named.iter().any(|of| (first - of).abs() < 0.01);
        if is_named { format!("{} ms", (ms * 1e6).round() / 1e6) } else { String::new() }
    })
}

fn throughput_plot(lines: &[Line], x_label: &dyn Fn(&f64) -> String) -> Result<String, Failed> {
    let ((left, right), (_, most)) = bounds(lines);
    draw("operations by second", lines, left..right, 0.0..(most * 1.1).max(1.0), x_label, &|n| {
        format!("{n:.0}")
    })
}

fn draw<Y>(
    title: &str,
    lines: &[Line],
    x: std::ops::Range<f64>,
    y: Y,
    x_label: &dyn Fn(&f64) -> String,
    y_label: &dyn Fn(&f64) -> String,
) -> Result<String, Failed>
where
    Y: AsRangedCoord<Value = f64>,
    Y::CoordDescType: ValueFormatter<f64>,
{
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        let mut chart = ChartBuilder::on(&area)
            .caption(title, ("sans-serif", 16))
            .margin(8)
            .margin_right(28)
            .x_label_area_size(28)
            .y_label_area_size(70)
            .build_cartesian_2d::<std::ops::Range<f64>, Y>(x, y)?;
        chart
            .configure_mesh()
            .x_labels(7)
            .x_label_formatter(x_label)
            .y_label_formatter(y_label)
            .light_line_style(WHITE)
            .draw()?;
        for (line, colour) in lines.iter().zip(COLOURS.iter().cycle()) {
            let style = colour.stroke_width(2);
            // A single point makes no line.
            let dot = if line.points.len() < 10 { 3 } else { 0 };
            chart
                .draw_series(LineSeries::new(line.points.iter().copied(), style).point_size(dot))?
                .label(&line.name)
                .legend(move |(x, y)| PathElement::new(vec![(x, y), (x + 16, y)], style));
        }
        if lines.len() > 1 {
            chart
                .configure_series_labels()
                .position(SeriesLabelPosition::UpperLeft)
                .background_style(WHITE.mix(0.8))
                .border_style(BLACK.mix(0.3))
                .draw()?;
        }
        area.present()?;
    }
    Ok(svg)
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
