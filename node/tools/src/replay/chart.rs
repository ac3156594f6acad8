//! Plots a replay's allocation against load as a self-contained SVG, without scripts, fonts or external files.

use std::fmt::Write;

/// One series of the chart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    /// The legend label.
    pub name: String,
    /// Load and allocation, in hundredths of a percent.
    pub points: Vec<(u32, u32)>,
}

const WIDTH: u32 = 760;
const HEIGHT: u32 = 520;
const LEFT: u32 = 60;
const TOP: u32 = 40;
const PLOT_WIDTH: u32 = 660;
const PLOT_HEIGHT: u32 = 420;
/// Axis maxima, in hundredths of a percent.
const LOAD_END: u32 = 13_000;
const ALLOCATED_END: u32 = 10_000;
/// A palette that is safe for colour-blind readers.
const COLOURS: [&str; 6] = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9"];
/// Series are downsampled to about this many points, since more would not be visible.
const POINTS_MAX: usize = 1_000;

/// Renders the series as an SVG document.
#[must_use]
pub fn draw(title: &str, lines: &[Line]) -> String {
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{HEIGHT}\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" \
         font-family=\"sans-serif\" font-size=\"12\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n\
         <text x=\"{LEFT}\" y=\"24\" font-size=\"15\">{}</text>\n",
        escaped(title)
    );
    // The series coincide until the pool is nearly full, so start the axes a little below the lowest final allocation.
    let ends = lines.iter().filter_map(|line| line.points.last());
    let lowest = ends.map(|(_, allocated)| *allocated).min().unwrap_or(0);
    let axis_min = lowest.min(ALLOCATED_END).saturating_sub(1_500) / 1_000 * 1_000;
    axes(&mut svg, axis_min);
    for (number, line) in lines.iter().enumerate() {
        let colour = COLOURS[number % COLOURS.len()];
        let visible = &line.points[line.points.partition_point(|(load, _)| *load < axis_min)..];
        let step = visible.len().div_ceil(POINTS_MAX).max(1);
        let points = visible.iter().step_by(step).chain(visible.last());
        let points: Vec<String> = points.map(|point| svg_point(*point, axis_min)).collect();
        // Writing to a string does not fail.
        let _ = writeln!(
            svg,
            "<polyline fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\" points=\"{}\"/>",
            points.join(" ")
        );
        let labels_below = u32::try_from(lines.len() - 1 - number).unwrap_or(0);
        let y = (TOP + PLOT_HEIGHT - 12).saturating_sub(16 * labels_below);
        let _ = writeln!(
            svg,
            "<text x=\"{}\" y=\"{y}\" text-anchor=\"end\" fill=\"{colour}\">{}</text>",
            LEFT + PLOT_WIDTH - 8,
            escaped(&line.name)
        );
    }
    svg.push_str("</svg>\n");
    svg
}

fn axes(svg: &mut String, axis_min: u32) {
    for percent in (axis_min / 100..=130).step_by(10) {
        let (x, y) = (x_of(percent * 100, axis_min), TOP + PLOT_HEIGHT);
        let _ = writeln!(
            svg,
            "<path d=\"M{x} {TOP}V{y}\" stroke=\"#ddd\"/><text x=\"{x}\" y=\"{}\" text-anchor=\"middle\">{percent}</text>",
            y + 16
        );
    }
    for percent in (axis_min / 100..=100).step_by(if axis_min < 6_000 { 10 } else { 5 }) {
        let y = y_of(percent * 100, axis_min);
        let _ = writeln!(
            svg,
            "<path d=\"M{LEFT} {y}H{}\" stroke=\"#ddd\"/><text x=\"{}\" y=\"{}\" text-anchor=\"end\">{percent}</text>",
            LEFT + PLOT_WIDTH,
            LEFT - 6,
            y + 4
        );
    }
    let (x, y) = (LEFT + PLOT_WIDTH / 2, TOP + PLOT_HEIGHT + 38);
    let _ = writeln!(
        svg,
        "<text x=\"{x}\" y=\"{y}\" text-anchor=\"middle\">arrived, % of all devices</text>"
    );
    let middle = TOP + PLOT_HEIGHT / 2;
    let _ = writeln!(
        svg,
        "<text x=\"16\" y=\"{middle}\" text-anchor=\"middle\" transform=\"rotate(-90 16 {middle})\">allocated, % of all devices</text>"
    );
}

fn x_of(load: u32, axis_min: u32) -> u32 {
    LEFT + (load.clamp(axis_min, LOAD_END) - axis_min) * PLOT_WIDTH / (LOAD_END - axis_min)
}

fn y_of(allocated: u32, axis_min: u32) -> u32 {
    let height = (allocated.clamp(axis_min, ALLOCATED_END) - axis_min) * PLOT_HEIGHT / (ALLOCATED_END - axis_min);
    TOP + PLOT_HEIGHT - height
}

fn svg_point((load, allocated): (u32, u32), axis_min: u32) -> String {
    format!("{},{}", x_of(load, axis_min), y_of(allocated, axis_min))
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn svg_is_complete_and_labels_each_series() {
        let line = |name: &str| Line {
            name: name.to_owned(),
            points: (0..5_000).map(|step| (step * 3, step * 2)).collect(),
        };
        let svg = draw("a < b", &[line("waste"), line("fgd & co")]);
        assert!(svg.starts_with("<svg ") && svg.ends_with("</svg>\n"));
        assert!(svg.contains("a &lt; b") && svg.contains(">waste<") && svg.contains("fgd &amp; co"));
        assert_eq!(svg.matches("<polyline").count(), 2);
        assert!(svg.len() < 40_000);
    }
}
