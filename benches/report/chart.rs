//! Draws SVG charts: two panels of horizontal bars, with quorate above etcd in each category.

use std::error::Error;
use std::{fs, io};

use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::page::number;
use crate::settings::Settings;

/// Blue and orange remain distinct with color blindness.
const COLORS: [RGBColor; 2] = [RGBColor(0, 114, 178), RGBColor(230, 159, 0)];

const WIDTH: u32 = 900;
const LABELS_WIDTH: u32 = 240;
const CATEGORY_HEIGHT: u32 = 44;

pub(crate) struct Chart {
    titles: [&'static str; 2],
    etcd: String,
    /// Each category's label, and its values by server and panel.
    categories: Vec<(String, [[f64; 2]; 2])>,
}

impl Chart {
    pub(crate) fn new(titles: [&'static str; 2], etcd: &str) -> Self {
        Self {
            titles,
            etcd: etcd.to_owned(),
            categories: Vec::new(),
        }
    }

    /// Adds a category. `values` gives both panels' values for quorate (0) and etcd (1).
    pub(crate) fn add(&mut self, label: String, values: impl Fn(usize) -> [f64; 2]) {
        self.categories.push((label, [0, 1].map(values)));
    }

    /// Writes the file and returns the Markdown that shows it.
    pub(crate) fn save(&self, settings: &Settings, name: &str) -> io::Result<String> {
        let mut svg = String::new();
        self.draw(&mut svg)
            .map_err(|error| io::Error::other(error.to_string()))?;
        let directory = settings.page.with_file_name("charts");
        fs::create_dir_all(&directory)?;
        fs::write(directory.join(format!("{name}.svg")), svg)?;
        let titles = self.titles.join("; ");
        Ok(format!("![{titles}](charts/{name}.svg)\n"))
    }

    fn draw(&self, svg: &mut String) -> Result<(), Box<dyn Error>> {
        let rows = u32::try_from(self.categories.len())?;
        let size = (WIDTH, (rows + 1) * CATEGORY_HEIGHT + 8);
        let root = SVGBackend::with_string(svg, size).into_drawing_area();
        root.fill(&WHITE)?;
        let font = |side| TextStyle::from(("sans-serif", 16)).pos(Pos::new(side, VPos::Center));
        let (left, right) = (font(HPos::Left), font(HPos::Right));
        let (labels, panels) = root.split_horizontally(LABELS_WIDTH);
        for (x, name, color) in [(16, "quorate", COLORS[0]), (108, &self.etcd, COLORS[1])] {
            labels.draw(&Rectangle::new([(x, 16), (x + 12, 28)], color.filled()))?;
            labels.draw_text(name, &left, (x + 18, 23))?;
        }
        for (panel, area) in panels.split_evenly((1, 2)).iter().enumerate() {
            let values = self.categories.iter().flat_map(|(_, servers)| servers);
            let longest = values.map(|values| values[panel]).fold(1e-9, f64::max);
            // Row 0 holds the title, and the space after the longest bar holds its value.
            let chart = ChartBuilder::on(area)
                .margin_bottom(8)
                .build_cartesian_2d(0.0..longest * 1.25, -f64::from(rows + 1)..0.0)?;
            let plot = chart.plotting_area();
            plot.draw(&Text::new(self.titles[panel], (0.0, -0.52), &left))?;
            for (row, (label, servers)) in (1..).zip(&self.categories) {
                let middle = -f64::from(row) - 0.5;
                if panel == 0 {
                    let (x, y) = plot.map_coordinate(&(0.0, middle));
                    root.draw_text(label, &right, (x - 10, y))?;
                }
                for (server, y) in [(0, middle + 0.19), (1, middle - 0.19)] {
                    let value = servers[server][panel];
                    let corners = [(0.0, y + 0.17), (value, y - 0.17)];
                    plot.draw(&Rectangle::new(corners, COLORS[server].filled()))?;
                    plot.draw(&Text::new(
                        number(value),
                        (value + longest * 0.02, y),
                        &left,
                    ))?;
                }
            }
        }
        Ok(root.present()?)
    }
}
