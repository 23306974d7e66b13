//! Parses URLs of the form `az://account/container/prefix?endpoint=http://127.0.0.1:10000`.
//!
//! The optional `endpoint` supports emulators, which expect the account in the path, and other Azure clouds, which
//! expect it in the host name, as in `https://account.blob.core.usgovcloudapi.net`.

use super::{Parameters, UrlError, check_endpoint, check_name, decode, invalid, split};

/// The location of an Azure Blob Storage container.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AzUrl {
    pub account: String,
    pub container: String,
    /// The key prefix without leading or trailing slashes. It may be empty.
    pub prefix: String,
    /// The base URL of the service, or `None` for the Azure public cloud.
    pub endpoint: Option<String>,
}

impl AzUrl {
    /// Parses the text after `az://`.
    pub(super) fn parse(rest: &str) -> Result<Self, UrlError> {
        let (account, rest) = rest.split_once('/').ok_or_else(|| {
            invalid(format!("az://{rest} has no container; use the form az://account/container/prefix"))
        })?;
        let account = decode(account)?;
        check_name("account", &account, &[])?;
        let (container, prefix, query) = split(rest)?;
        check_name("container", &container, &['-'])?;
        let parameters = Parameters::read(query, &["endpoint"])?;
        let endpoint = parameters.value("endpoint").map(check_endpoint).transpose()?;
        Ok(Self { account, container, prefix, endpoint })
    }

    /// Returns the base URL of the storage account, to which requests are sent.
    pub fn service(&self) -> String {
        let account = &self.account;
        let Some(endpoint) = &self.endpoint else { return format!("https://{account}.blob.core.windows.net") };
        let host = endpoint.split_once("://").map_or("", |(_, host)| host);
        let is_in_host = host.strip_prefix(account.as_str()).is_some_and(|rest| rest.starts_with('.'));
        if is_in_host { endpoint.clone() } else { format!("{endpoint}/{account}") }
    }
}

#[cfg(test)]
mod tests {
    use crate::url::StorageUrl;

    #[test]
    fn service_url_has_account_in_host_or_path() {
        for (text, prefix, service) in [
            ("az://acc/box", "", "https://acc.blob.core.windows.net"),
            ("az://acc/box/p?endpoint=http://127.0.0.1:10000", "p", "http://127.0.0.1:10000/acc"),
            ("az://acc/box/a/b?endpoint=https://acc.blob.example.org", "a/b", "https://acc.blob.example.org"),
            ("az://acc/box?endpoint=https://accounts.example.org", "", "https://accounts.example.org/acc"),
        ] {
            let read = StorageUrl::parse(text);
            let Ok(StorageUrl::Az(url)) = &read else { panic!("{text}: {read:?}") };
            assert_eq!((url.account.as_str(), url.container.as_str()), ("acc", "box"));
            assert_eq!((url.prefix.as_str(), url.service().as_str()), (prefix, service));
        }
    }

    #[test]
    fn errors_describe_the_problem() {
        let cases = [
            ("az://account", "has no container"),
            ("az://my-account/container", "account name"),
            ("az://account/my_container", "container name"),
            ("az://account/container?region=x", "region"),
        ];
        for (text, part) in cases {
            let error = StorageUrl::parse(text).expect_err(text).to_string();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
