//! The claim types of .NET that the SDK shortens in tokens.
//!
//! The SDK doesn't expand them again, so a hub sees its user's ID and roles only if the service does.

/// Namespaces, each with its short names and the last segments of their claim types.
const NAMESPACES: &[(&str, &[(&str, &str)])] = &[
    (
        "http://schemas.microsoft.com/2012/01/devicecontext/claims",
        &[
            ("devicedispname", "displayname"),
            ("deviceid", "identifier"),
            ("deviceismanaged", "ismanaged"),
            ("deviceostype", "ostype"),
            ("deviceosver", "osversion"),
            ("deviceowner", "userowner"),
            ("deviceregid", "registrationid"),
            ("isregistereduser", "isregistereduser"),
        ],
    ),
    (
        "http://schemas.microsoft.com/2012/01/requestcontext/claims",
        &[
            ("clientapplication", "x-ms-client-application"),
            ("clientip", "x-ms-client-ip"),
            ("clientuseragent", "x-ms-client-user-agent"),
            ("endpointpath", "x-ms-endpoint-absolute-path"),
            ("forwardedclientip", "x-ms-forwarded-client-ip"),
            ("proxy", "x-ms-proxy"),
            ("relyingpartytrustid", "relyingpartytrustid"),
        ],
    ),
    (
        "http://schemas.microsoft.com/2012/12/certificatecontext/extension",
        &[
            ("certapppolicy", "applicationpolicy"),
            ("certauthoritykeyidentifier", "authoritykeyidentifier"),
            ("certbasicconstraints", "basicconstraints"),
            ("certeku", "eku"),
            ("certkeyusage", "keyusage"),
            ("certpolicy", "certificatepolicy"),
            ("certsubjectaltname", "san"),
            ("certsubjectkeyidentifier", "subjectkeyidentifier"),
            ("certtemplateinformation", "certificatetemplateinformation"),
            ("certtemplatename", "certificatetemplatename"),
        ],
    ),
    (
        "http://schemas.microsoft.com/2012/12/certificatecontext/field",
        &[
            ("certissuer", "issuer"),
            ("certissuername", "issuername"),
            ("certnotafter", "notafter"),
            ("certnotbefore", "notbefore"),
            ("certrawdata", "rawdata"),
            ("certsignaturealgorithm", "signaturealgorithm"),
            ("certsubject", "subject"),
            ("certsubjectname", "subjectname"),
            ("certx509version", "x509version"),
        ],
    ),
    (
        "http://schemas.microsoft.com/claims",
        &[("acr", "authnclassreference"), ("amr", "authnmethodsreferences")],
    ),
    (
        "http://schemas.microsoft.com/identity/claims",
        &[("idp", "identityprovider"), ("oid", "objectidentifier"), ("scp", "scope"), ("tid", "tenantid")],
    ),
    (
        "http://schemas.microsoft.com/ws/2008/06/identity/claims",
        &[
            ("authmethod", "authenticationmethod"),
            ("certserialnumber", "serialnumber"),
            ("denyonlyprimarygroupsid", "denyonlyprimarygroupsid"),
            ("denyonlyprimarysid", "denyonlyprimarysid"),
            ("groupsid", "groupsid"),
            ("primarygroupsid", "primarygroupsid"),
            ("primarysid", "primarysid"),
            ("role", "role"),
            ("winaccountname", "windowsaccountname"),
        ],
    ),
    (
        "http://schemas.microsoft.com/ws/2012/01",
        &[
            ("insidecorporatenetwork", "insidecorporatenetwork"),
            ("pwdchgurl", "passwordchangeurl"),
            ("pwdexpdays", "passwordexpirationdays"),
            ("pwdexptime", "passwordexpirationtime"),
        ],
    ),
    (
        "http://schemas.xmlsoap.org/claims",
        &[
            ("adfs1email", "EmailAddress"),
            ("adfs1upn", "UPN"),
            ("commonname", "CommonName"),
            ("group", "Group"),
        ],
    ),
    (
        "http://schemas.xmlsoap.org/ws/2005/05/identity/claims",
        &[
            ("birthdate", "dateofbirth"),
            ("certpublickey", "rsa"),
            ("certthumbprint", "thumbprint"),
            ("denyonlysid", "denyonlysid"),
            ("email", "emailaddress"),
            ("family_name", "surname"),
            ("gender", "gender"),
            ("given_name", "givenname"),
            ("nameid", "nameidentifier"),
            ("ppid", "privatepersonalidentifier"),
            ("unique_name", "name"),
            ("upn", "upn"),
            ("website", "webpage"),
        ],
    ),
    ("http://schemas.xmlsoap.org/ws/2009/09/identity/claims", &[("actort", "actor")]),
];

/// The claim type that a short name stands for.
pub(crate) fn expand(name: &str) -> Option<String> {
    NAMESPACES.iter().find_map(|(namespace, names)| {
        let (_, segment) = names.iter().find(|(short, _)| *short == name)?;
        Some(format!("{namespace}/{segment}"))
    })
}
