//! Search, sorting and pagination of lists, which are controlled by the parameters `q`, `sort` and `page`.

use std::cmp::Ordering;

use serde::Serialize;

use crate::{PageContext, PageError};

const DEFAULT_PAGE_SIZE: usize = 50;

/// The number of rows on a page whose rows have commands.
pub(crate) const COMMAND_PAGE_SIZE: usize = 25;

/// The maximum number of rows on a page, which bounds its weight.
const PAGE_SIZE_MAX: usize = 100;

/// Compares two measurements, of which an unknown one is the smaller.
pub(crate) fn compare_numbers(a: Option<f64>, b: Option<f64>) -> Ordering {
    a.unwrap_or(-1.0).total_cmp(&b.unwrap_or(-1.0))
}

/// The part of a list that a request asks for.
#[derive(Clone, Debug)]
pub(crate) struct ListQuery {
    prefix: &'static str,
    columns: Vec<&'static str>,
    /// One of `columns`, without its sign.
    column: &'static str,
    is_descending: bool,
    search: String,
    lowercase_search: String,
    /// The page number, starting at 1.
    page: usize,
    page_size: usize,
}

/// What the macros `search`, `sort_header` and `pager` need to know about a list.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Pagination {
    /// The number of rows on all pages.
    pub(crate) total: usize,
    /// The positions of the first and the last row on this page, starting at 1.
    pub(crate) first: usize,
    pub(crate) last: usize,
    pub(crate) page: usize,
    pub(crate) pages: usize,
    search: String,
    columns: Vec<&'static str>,
    column: &'static str,
    descending: bool,
    prefix: &'static str,
}

impl ListQuery {
    /// Reads the parameters of a list. The first of the sortable `columns` is the default, and a leading `-` marks a
    /// column that is sorted in descending order at first.
    pub(crate) fn parse(context: &PageContext, columns: &[&'static str]) -> Result<Self, PageError> {
        Self::parse_prefixed(context, "", columns)
    }

    /// Like [`Self::parse`], for a further list on a page, whose parameters begin with `prefix`.
    pub(crate) fn parse_prefixed(
        context: &PageContext,
        prefix: &'static str,
        columns: &[&'static str],
    ) -> Result<Self, PageError> {
        let sort_key = format!("{prefix}sort");
        let sort = context.param(&sort_key).or(columns.first().copied()).unwrap_or_default();
        let names: Vec<&'static str> = columns.iter().map(|column| column.trim_start_matches('-')).collect();
        let column = match names.iter().find(|name| **name == sort.strip_prefix('-').unwrap_or(sort)) {
            Some(name) => *name,
            None if names.is_empty() => "",
            None => return Err(PageError::bad_parameter(&sort_key, format!("must be one of {}", names.join(", ")))),
        };
        let search = context.param(&format!("{prefix}q")).unwrap_or_default().trim();
        Ok(Self {
            prefix,
            columns: columns.to_vec(),
            column,
            is_descending: sort.starts_with('-'),
            search: search.to_owned(),
            lowercase_search: search.to_lowercase(),
            page: context.parsed(&format!("{prefix}page"))?.unwrap_or(1),
            page_size: DEFAULT_PAGE_SIZE,
        })
    }

    pub(crate) fn with_page_size(self, rows: usize) -> Self {
        Self { page_size: rows.clamp(1, PAGE_SIZE_MAX), ..self }
    }

    /// Returns whether `text` contains the search term, in any case.
    pub(crate) fn matches(&self, text: &str) -> bool {
        self.search.is_empty() || text.to_lowercase().contains(&self.lowercase_search)
    }

    /// Returns the column to sort by, without a sign.
    pub(crate) fn column(&self) -> &'static str {
        self.column
    }

    /// Applies the direction to the result of an ascending comparison.
    pub(crate) fn order(&self, ascending: Ordering) -> Ordering {
        if self.is_descending { ascending.reverse() } else { ascending }
    }

    /// Returns the rows of the requested page. Lists shrink, so a page beyond the end selects the last one.
    pub(crate) fn paginate<T>(&self, rows: Vec<T>) -> (Vec<T>, Pagination) {
        let total = rows.len();
        let pages = total.div_ceil(self.page_size).max(1);
        let page = self.page.clamp(1, pages);
        let skipped = (page - 1) * self.page_size;
        let rows: Vec<T> = rows.into_iter().skip(skipped).take(self.page_size).collect();
        let pagination = Pagination {
            total,
            first: total.min(skipped + 1),
            last: skipped + rows.len(),
            page,
            pages,
            search: self.search.clone(),
            columns: self.columns.clone(),
            column: self.column,
            descending: self.is_descending,
            prefix: self.prefix,
        };
        (rows, pagination)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_sorted_searched_and_paginated_by_the_query() {
        let parse = |query| ListQuery::parse(&PageContext::for_query(query), &["-size", "name"]);
        let list = parse("").unwrap();
        assert_eq!((list.column(), list.order(Ordering::Less)), ("size", Ordering::Greater));
        let list = parse("sort=name&q=+Ord+&page=99").unwrap().with_page_size(1000);
        assert_eq!((list.column(), list.order(Ordering::Less)), ("name", Ordering::Less));
        assert!(list.matches("my-ORDERS") && !list.matches("payroll"));
        let (rows, pagination) = list.paginate((1..=250).collect::<Vec<u32>>());
        assert_eq!((rows[0], pagination.first, pagination.last, pagination.page), (201, 201, 250, 3));
        assert_eq!(parse("page=0").unwrap().paginate(Vec::<u32>::new()).1.pages, 1);
        for query in ["sort=other", "sort=--size", "page=-1", "page=x"] {
            assert!(matches!(parse(query), Err(PageError::BadParameter { .. })), "{query}");
        }
    }
}
