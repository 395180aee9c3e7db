//! Follows the page tokens of a listing.

use bbq_client::{Error, Page, PageRequest};

/// The server's largest page size.
const PAGE_MAX: u32 = 1000;

/// Fetches pages until it has `count` items. Returns them with the token of the next page, if any.
pub(super) async fn collect_pages<T>(
    count: u32,
    mut token: String,
    fetch_page: impl AsyncFn(PageRequest) -> Result<Page<T>, Error>,
) -> Result<Page<T>, Error> {
    let mut items = Vec::new();
    loop {
        let remaining = count.saturating_sub(u32::try_from(items.len()).unwrap_or(u32::MAX));
        let page = fetch_page(PageRequest { size: remaining.min(PAGE_MAX), token }).await?;
        items.extend(page.items);
        token = page.next_page_token;
        let is_enough = u32::try_from(items.len()).map_or(true, |collected| collected >= count);
        if token.is_empty() || is_enough {
            return Ok(Page { items, next_page_token: token });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pages_are_joined_up_to_the_count() {
        let pages = async |page: PageRequest| {
            let first = page.token.parse::<u32>().unwrap_or(0);
            let items = (first..first + page.size.min(3)).collect::<Vec<_>>();
            let next = first + page.size.min(3);
            Ok(Page { next_page_token: if next < 20 { next.to_string() } else { String::new() }, items })
        };
        let seven = collect_pages(7, String::new(), pages).await.unwrap();
        assert_eq!((seven.items, seven.next_page_token.as_str()), ((0..7).collect(), "7"));
        let rest = collect_pages(u32::MAX, seven.next_page_token, pages).await.unwrap();
        assert_eq!((rest.items, rest.next_page_token.as_str()), ((7..22).collect(), ""));
    }
}
