//! Text tables with aligned columns.

/// Spaces between two columns.
const GAP: usize = 2;

#[derive(Debug)]
pub struct Table {
    rows: Vec<Vec<String>>,
}

fn shown(cell: String) -> String {
    match cell.as_str() {
        "" => "-".to_owned(),
        cell => text::printable(cell).replace('\n', " "),
    }
}

impl Table {
    pub fn new<const N: usize>(headers: [&str; N]) -> Self {
        Self { rows: vec![headers.map(str::to_owned).to_vec()] }
    }

    /// A table without column headers, for names and values.
    pub fn without_headers() -> Self {
        Self { rows: Vec::new() }
    }

    /// Adds a row. An empty cell is shown as `-`, and control characters are escaped.
    pub fn row<const N: usize>(&mut self, cells: [String; N]) {
        self.rows.push(cells.map(shown).to_vec());
    }

    /// `cells` has one for each row below the header.
    pub fn insert_column(&mut self, position: usize, header: &str, cells: impl Iterator<Item = String>) {
        for (row, cell) in self.rows.iter_mut().zip([header.to_owned()].into_iter().chain(cells)) {
            row.insert(position.min(row.len()), shown(cell));
        }
    }

    /// The table, or this sentence in place of headers without a row.
    pub fn render_or(&self, if_empty: &str) -> String {
        if self.rows.len() > 1 { self.render() } else { format!("{if_empty}\n") }
    }

    /// Lines have no trailing spaces.
    pub fn render(&self) -> String {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let mut widths = vec![0; columns];
        for row in &self.rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = (*width).max(cell.chars().count());
            }
        }
        let mut text = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (width, cell) in widths.iter().zip(row) {
                let padding = width - cell.chars().count() + GAP;
                line.push_str(cell);
                line.extend(std::iter::repeat_n(' ', padding));
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_lines_have_no_trailing_spaces() {
        let mut table = Table::new(["NAME", "PHASE", "NOTE"]);
        table.row(["a".to_owned(), "Granted".to_owned(), String::new()]);
        table.row(["longer-name".to_owned(), "x".to_owned(), "grüße".to_owned()]);
        let expected = "\
NAME         PHASE    NOTE
a            Granted  -
longer-name  x        grüße
";
        assert_eq!(table.render(), expected);
    }

    #[test]
    fn a_cell_cannot_control_the_terminal_or_add_a_row() {
        let mut table = Table::without_headers();
        table.row(["\x1b[2J\x07\nb".to_owned()]);
        assert_eq!(table.render(), "\\u001b[2J\\u0007 b\n");
    }

    #[test]
    fn an_empty_table_has_only_headers() {
        assert_eq!(Table::new(["A", "B"]).render(), "A  B\n");
        assert_eq!(Table::without_headers().render(), "");
    }
}
