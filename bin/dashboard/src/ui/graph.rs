//! A directed graph as an SVG image. The `dugong` crate, a port of Dagre, places its parts in layers.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::sync::Arc;

use dugong::graphlib::{self, GraphOptions};
use dugong::{EdgeLabel, GraphLabel, NodeLabel, Point, RankDir, WorkControl, WorkError};
use parking_lot::Mutex;

use super::html::{Html, Tone, markup};
use super::parts::hash;

/// Sizes in pixels. The text has a monospace font, so its width is known.
const CHARACTER_WIDTH: f64 = 7.3;
const VERTEX_PADDING: f64 = 26.0;
const VERTEX_HEIGHT: f64 = 46.0;
const LABEL_HEIGHT: f64 = 16.0;
/// An image up to this width is still legible on a phone, and does not scroll.
const SHRINKABLE_WIDTH_MAX: f64 = 700.0;
const NAME_CHARS_MAX: usize = 32;
/// The steps that a layout may take. They last about a second in an optimized build.
const WORK_MAX: usize = 200_000_000;
const CACHED_MAX: usize = 8;

/// Recent layouts, by the hash of their input. Open pages ask for the same one every few seconds.
static LAYOUTS: Mutex<VecDeque<(u64, Option<Arc<Layout>>)>> = Mutex::new(VecDeque::new());

pub(crate) struct Vertex {
    pub(crate) name: String,
    /// A short second line.
    pub(crate) note: String,
    pub(crate) tone: Tone,
    /// Where a click leads. A vertex without a page has a dashed outline.
    pub(crate) url: Option<String>,
}

pub(crate) struct Edge {
    /// Positions in [`Graph::vertices`]. Each pair may occur only once.
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) label: String,
    /// The tooltip.
    pub(crate) description: String,
    pub(crate) tone: Tone,
}

#[derive(Default)]
pub(crate) struct Graph {
    pub(crate) vertices: Vec<Vertex>,
    pub(crate) edges: Vec<Edge>,
}

struct Layout {
    size: Point,
    centers: Vec<Point>,
    /// The course of each edge, and the center of its label.
    edges: Vec<(Vec<Point>, Point)>,
}

struct Budget(usize);

impl WorkControl for Budget {
    fn charge(&mut self, units: usize) -> Result<(), WorkError> {
        self.0 = self.0.checked_sub(units).ok_or(WorkError::Interrupted)?;
        Ok(())
    }
}

impl Vertex {
    fn shown_name(&self) -> String {
        match self.name.char_indices().nth(NAME_CHARS_MAX) {
            Some((end, _)) => format!("{}…", &self.name[..end]),
            None => self.name.clone(),
        }
    }

    /// The note does not count, because its changes must not move anything.
    fn width(&self) -> f64 {
        self.shown_name().chars().count().max(12) as f64 * CHARACTER_WIDTH + VERTEX_PADDING
    }
}

impl Graph {
    /// Returns the image, or `None` if the graph is too tangled. This can take a second.
    pub(crate) fn html(&self, description: &str) -> Option<Html> {
        let layout = self.cached_layout()?;
        let edges = self
            .edges
            .iter()
            .zip(&layout.edges)
            .map(|(edge, (points, label))| draw_edge(edge, points, *label));
        let vertices =
            self.vertices.iter().zip(&layout.centers).map(|(vertex, center)| draw_vertex(vertex, *center));

        Some(markup!(
            r#"<div class="graph{5}" tabindex="0"><svg width="{0}" height="{1}" viewBox="0 0 {0} {1}" role="group" aria-label="{2}">
              <marker id="arrow" viewBox="0 0 10 10" refX="9" refY="5" markerWidth="9" markerHeight="9" markerUnits="userSpaceOnUse" orient="auto"><path d="M0 0L10 5L0 10z"/></marker>
              {3}{4}</svg></div>"#,
            pixels(layout.size.x),
            pixels(layout.size.y),
            description,
            edges.collect::<Html>(),
            vertices.collect::<Html>(),
            if layout.size.x <= SHRINKABLE_WIDTH_MAX { " small" } else { "" },
        ))
    }

    fn cached_layout(&self) -> Option<Arc<Layout>> {
        let widths = Vec::from_iter(self.vertices.iter().map(|it| it.width().to_bits()));
        let key =
            hash(&(widths, Vec::from_iter(self.edges.iter().map(|it| (it.from, it.to, it.label.len())))));

        if let Some((_, layout)) = LAYOUTS.lock().iter().find(|(known, _)| *known == key) {
            return layout.clone();
        }

        let layout = self.layout().map(Arc::new);
        let mut layouts = LAYOUTS.lock();
        layouts.truncate(CACHED_MAX - 1);
        layouts.push_front((key, layout.clone()));
        layout
    }

    fn layout(&self) -> Option<Layout> {
        let options = GraphOptions { multigraph: true, compound: true, ..GraphOptions::default() };
        let mut graph = graphlib::Graph::<NodeLabel, EdgeLabel, GraphLabel>::new(options);
        graph.set_graph(GraphLabel {
            rankdir: RankDir::LR,
            nodesep: 22.0,
            ranksep: 70.0,
            marginx: 8.0,
            marginy: 8.0,
            ..GraphLabel::default()
        });

        for (position, vertex) in self.vertices.iter().enumerate() {
            graph.set_node(
                position.to_string(),
                NodeLabel { width: vertex.width(), height: VERTEX_HEIGHT, ..NodeLabel::default() },
            );
        }
        for edge in &self.edges {
            let width = edge.label.chars().count() as f64 * CHARACTER_WIDTH;
            let label = EdgeLabel {
                width,
                height: LABEL_HEIGHT,
                labelpos: dugong::LabelPos::C,
                ..EdgeLabel::default()
            };
            graph.set_edge_with_label(edge.from.to_string(), edge.to.to_string(), label);
        }
        dugong::layout_controlled(&mut graph, &mut Budget(WORK_MAX)).ok()?;

        let center = |position: usize| {
            let placed = graph.node(&position.to_string())?;
            Some(Point { x: placed.x?, y: placed.y? })
        };
        let course = |edge: &Edge| {
            let placed = graph.edge(&edge.from.to_string(), &edge.to.to_string(), None)?;
            let mut points = placed.points.clone();

            // An edge that ends at the top or the bottom of a vertex could cross that vertex's neighbor.
            let side = |position: usize, toward: &Point| {
                let (center, half) = (center(position)?, self.vertices[position].width() / 2.0);
                Some(Point { x: center.x + half.copysign(toward.x - center.x), y: center.y })
            };
            if let [first, inner @ .., last] = &mut points[..]
                && edge.from != edge.to
            {
                (*first, *last) = (side(edge.from, inner.first()?)?, side(edge.to, inner.last()?)?);
            }
            Some((points, Point { x: placed.x?, y: placed.y? }))
        };
        Some(Layout {
            size: Point { x: graph.graph().width, y: graph.graph().height },
            centers: (0..self.vertices.len()).map(center).collect::<Option<_>>()?,
            edges: self.edges.iter().map(course).collect::<Option<_>>()?,
        })
    }
}

fn pixels(value: f64) -> String {
    format!("{value:.0}")
}

fn draw_vertex(vertex: &Vertex, center: Point) -> Html {
    let shape = markup!(
        r#"<title>{0}</title><rect x="{1}" y="{2}" width="{3}" height="{4}" rx="8"/><text x="{5}" y="{6}">{7}</text><text class="note" x="{5}" y="{8}">{9}</text>"#,
        &vertex.name,
        pixels(center.x - vertex.width() / 2.0),
        pixels(center.y - VERTEX_HEIGHT / 2.0),
        pixels(vertex.width()),
        pixels(VERTEX_HEIGHT),
        pixels(center.x),
        pixels(center.y - 3.0),
        vertex.shown_name(),
        pixels(center.y + 13.0),
        &vertex.note,
    );

    match &vertex.url {
        Some(url) => markup!(r#"<a class="vertex {}" href="{}">{}</a>"#, vertex.tone.class(), url, shape),
        None => markup!(r#"<g class="vertex outside {}">{}</g>"#, vertex.tone.class(), shape),
    }
}

fn draw_edge(edge: &Edge, points: &[Point], label: Point) -> Html {
    markup!(
        r#"<g class="edge {}"><title>{}</title><path d="{}" marker-end="url(#arrow)"/><text x="{}" y="{}">{}</text></g>"#,
        edge.tone.class(),
        &edge.description,
        curve(points),
        pixels(label.x),
        pixels(label.y + 4.0),
        &edge.label,
    )
}

/// Returns a smooth SVG path through the points, which is level at each of them.
fn curve(points: &[Point]) -> String {
    let Some(first) = points.first() else { return String::new() };
    let mut path = format!("M{:.0} {:.0}", first.x, first.y);

    // Writing to a `String` cannot fail.
    for (from, to) in points.iter().zip(&points[1..]) {
        let middle = from.x.midpoint(to.x);
        let _ = write!(path, "C{middle:.0} {:.0} {middle:.0} {:.0} {:.0} {:.0}", from.y, to.y, to.x, to.y);
    }
    path
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn graph(count: usize, pairs: impl IntoIterator<Item = (usize, usize)>) -> Graph {
        let vertex =
            |number| Vertex { name: format!("<{number}>"), note: String::new(), tone: Tone::Good, url: None };
        let edge = |(from, to)| Edge {
            from,
            to,
            label: "80".into(),
            description: String::new(),
            tone: Tone::Neutral,
        };
        Graph {
            vertices: (0..count).map(vertex).collect(),
            edges: BTreeSet::from_iter(pairs).into_iter().map(edge).collect(),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn vertices_of_any_graph_do_not_overlap(pairs in prop::collection::vec((0..8usize, 0..8usize), 0..20)) {
            let graph = graph(8, pairs);
            let centers = graph.layout().unwrap().centers;

            for (position, one) in centers.iter().enumerate() {
                for other in &centers[..position] {
                    prop_assert!((one.x - other.x).abs() >= graph.vertices[0].width() || (one.y - other.y).abs() >= VERTEX_HEIGHT);
                }
            }
            prop_assert!(!graph.html("").unwrap().as_str().contains("<0>"));
        }
    }
}
