//! Pages: the server gives long listings in parts.

use crate::Error;

/// The largest page that the server gives.
const PAGE_MAX: u32 = 1_000;

/// A page of a listing.
#[derive(Clone, Debug, PartialEq)]
pub struct Page<T> {
    /// The items of this page.
    pub items: Vec<T>,
    /// The token for the next page. It is empty on the last.
    pub next_page_token: String,
}

/// Asks for a page of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageRequest {
    /// The most items; 0 for the server's default.
    pub size: u32,
    /// `next_page_token` of the page before; empty for the first.
    pub token: String,
}

/// All pages of a listing.
pub(super) async fn all<T, F>(list: impl Fn(PageRequest) -> F) -> Result<Vec<T>, Error>
where
    F: Future<Output = Result<Page<T>, Error>>,
{
    let mut items = Vec::new();
    let mut token = String::new();
    loop {
        let page = list(PageRequest { size: PAGE_MAX, token }).await?;
        items.extend(page.items);
        if page.next_page_token.is_empty() {
            return Ok(items);
        }
        token = page.next_page_token;
    }
}
