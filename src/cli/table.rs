//! The tables of the CLI's text output.

/// A column's heading, and the side on which its cells line up.
#[derive(Clone, Copy)]
pub(crate) enum Column {
    Left(&'static str),
    Right(&'static str),
}

/// Returns a line for the headings and one for each row. Each column is as wide as its widest cell.
pub(crate) fn render<const N: usize>(columns: [Column; N], rows: &[[String; N]]) -> String {
    let headings =
        columns.map(|(Column::Left(heading) | Column::Right(heading))| heading.to_owned());
    let lines = || std::iter::once(&headings).chain(rows);
    let mut widths = [0; N];
    for line in lines() {
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = cell.chars().count().max(*width);
        }
    }
    let mut text = String::new();
    for line in lines() {
        let mut cells = Vec::new();
        for ((cell, column), width) in line.iter().zip(columns).zip(widths) {
            cells.push(match column {
                Column::Left(_) => format!("{cell:<width$}"),
                Column::Right(_) => format!("{cell:>width$}"),
            });
        }
        text += cells.join("  ").trim_end();
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::Column::{Left, Right};

    #[test]
    fn columns_fit_their_widest_cell() {
        let rows = [["größe", "7", "a"], ["k", "1234", "bc"]].map(|row| row.map(str::to_owned));
        assert_eq!(
            super::render([Left("key"), Right("n"), Left("by")], &rows),
            "key       n  by\ngröße     7  a\nk      1234  bc\n"
        );
    }
}
