//! The state of `top`'s screen, its keys and its drawing. No IO.

use ratatui::Frame;
use ratatui::crossterm::event::KeyCode;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Style, Stylize};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Row, Table, Tabs};
use unicode_width::UnicodeWidthStr;

use super::sheet::{Cell, Tab};
use super::snapshot::Snapshot;
use crate::command::render;

const KEYS: &str = "q quit  Tab view  ↑↓ PgUp PgDn Home End scroll  ←→ sort column  r reverse";

pub(super) struct Screen {
    snapshot: Snapshot,
    tab: Tab,
    /// The current tab's rows, sorted.
    rows: Vec<Vec<Cell>>,
    column: usize,
    is_reversed: bool,
    /// The first visible row, and how many fit.
    offset: usize,
    height: usize,
    /// Why the last refresh failed.
    error: Option<String>,
}

impl Screen {
    pub(super) fn new(snapshot: Snapshot) -> Self {
        Self {
            rows: Tab::Gpus.rows(&snapshot),
            snapshot,
            tab: Tab::Gpus,
            column: 0,
            is_reversed: false,
            offset: 0,
            height: 0,
            error: None,
        }
    }

    pub(super) fn update(&mut self, snapshot: Snapshot) {
        (self.snapshot, self.error) = (snapshot, None);
        self.sort();
    }

    pub(super) fn fail(&mut self, error: &str) {
        self.error = Some(render::plain(error));
    }

    pub(super) fn press(&mut self, key: KeyCode) {
        let (columns, tabs) = (self.tab.columns().len(), Tab::ALL.len());
        let before = (self.tab, self.column, self.is_reversed);
        match key {
            KeyCode::Up | KeyCode::Char('k') => self.offset = self.offset.saturating_sub(1),
            KeyCode::Down | KeyCode::Char('j') => self.offset += 1,
            KeyCode::PageUp => self.offset = self.offset.saturating_sub(self.height),
            KeyCode::PageDown | KeyCode::Char(' ') => self.offset += self.height,
            KeyCode::Home | KeyCode::Char('g') => self.offset = 0,
            KeyCode::End | KeyCode::Char('G') => self.offset = self.rows.len(),
            KeyCode::Right | KeyCode::Char('l' | 's') => self.column = (self.column + 1) % columns,
            KeyCode::Left | KeyCode::Char('h') => self.column = (self.column + columns - 1) % columns,
            KeyCode::Char('r') => self.is_reversed = !self.is_reversed,
            KeyCode::Tab => self.tab = Tab::ALL[(self.tab as usize + 1) % tabs],
            KeyCode::BackTab => self.tab = Tab::ALL[(self.tab as usize + tabs - 1) % tabs],
            _ => {}
        }
        if self.tab != before.0 {
            (self.column, self.is_reversed) = (0, false);
        }
        if (self.tab, self.column, self.is_reversed) != before {
            self.offset = 0;
            self.sort();
        }
    }

    fn sort(&mut self) {
        let (column, is_reversed) = (self.column, self.is_reversed);
        self.rows = self.tab.rows(&self.snapshot);
        self.rows.sort_by(|one, other| match is_reversed {
            true => other[column].cmp(&one[column]),
            false => one[column].cmp(&other[column]),
        });
    }

    pub(super) fn draw(&mut self, frame: &mut Frame<'_>) {
        let line = Constraint::Length(1);
        let parts = [Constraint::Length(3), line, Constraint::Fill(1), line];
        let [summary, tabs, table, footer] = Layout::vertical(parts).areas(frame.area());
        self.height = usize::from(table.height.saturating_sub(1));
        self.offset = self.offset.min(self.rows.len().saturating_sub(self.height));

        let [raft, capacity, totals] = self.snapshot.summary().map(|line| Line::from(render::plain(&line)));
        let raft = if self.snapshot.has_quorum() {
            raft.bold()
        } else {
            raft.bold().red()
        };
        frame.render_widget(Text::from(vec![raft, capacity, totals]), summary);

        frame.render_widget(Tabs::new(Tab::ALL.map(Tab::title)).select(self.tab as usize), tabs);
        let last = self.rows.len().min(self.offset + self.height);
        let position = format!("{}-{last} of {}", last.min(self.offset + 1), self.rows.len());
        frame.render_widget(Line::from(position).right_aligned(), tabs);

        self.draw_table(frame, table);
        let note = match &self.error {
            Some(error) => Line::from(format!("Not updating: {error}")).bold().red(),
            None => Line::from(KEYS).dim(),
        };
        frame.render_widget(note, footer);
    }

    fn draw_table(&self, frame: &mut Frame<'_>, area: Rect) {
        let titles = self.tab.columns().iter().enumerate().map(|(column, title)| {
            let mark = match self.is_reversed {
                _ if column != self.column => "",
                true => "▲",
                false => "▼",
            };
            title.to_uppercase() + mark
        });
        let titles: Vec<String> = titles.collect();
        let visible = self.rows.iter().skip(self.offset).take(self.height).map(|row| {
            Row::new(row.iter().map(|cell| match cell.is_fault {
                true => Span::raw(&cell.text).red(),
                false => Span::raw(&cell.text),
            }))
        });
        let (widths, gap) = self.widths(&titles, area.width.into());
        let table = Table::new(visible, widths).column_spacing(gap);
        frame.render_widget(table.header(Row::new(titles).style(Style::new().reversed())), area);
    }

    /// Returns column widths and a gap that fit in `available`. Text columns are truncated, widest first; numeric ones
    /// are not.
    fn widths(&self, titles: &[String], available: usize) -> (Vec<u16>, u16) {
        let cells = |column: usize| self.rows.iter().map(move |row| &row[column]);
        let widest = |(column, title): (usize, &String)| {
            cells(column)
                .map(|cell| cell.text.width())
                .fold(title.width(), usize::max)
        };
        let mut widths: Vec<usize> = titles.iter().enumerate().map(widest).collect();
        let is_text = |column: &usize| cells(*column).all(|cell| cell.key.0.is_none());
        let text_columns: Vec<usize> = (0..titles.len()).filter(is_text).collect();
        let needed = |widths: &[usize], gap: usize| widths.iter().sum::<usize>() + gap * (widths.len() - 1);
        while needed(&widths, 1) > available
            && let Some(column) = text_columns.iter().max_by_key(|column| widths[**column])
            && widths[*column] > 1
        {
            widths[*column] -= 1;
        }
        let gap = if needed(&widths, 2) <= available { 2 } else { 1 };
        let narrow = |width: usize| u16::try_from(width).unwrap_or(u16::MAX);
        (widths.into_iter().map(narrow).collect(), gap)
    }
}
