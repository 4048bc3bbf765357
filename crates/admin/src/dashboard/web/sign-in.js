// The sign-in dialog, and the name of the current user.

import { Refusal, basicAuthorization, messageOf, request, setAuthorization } from "./api.js";
import { find, onSubmit, valueOf } from "./dom.js";

/** @type {HTMLDialogElement} */
const dialog = find("#login");
/** @type {HTMLFormElement} */
const form = find("#login form");
let isSignedIn = false;

/** Shows the user that requests act as. Without a sign-in, that is the default user, the user of a client certificate, or none. */
async function showUser() {
    find("#sign-in").textContent = isSignedIn ? "Sign out" : "Sign in";
    find("#user").textContent = await request("GET", "user").then((user) => user.name, () => "");
}

/** @param {() => void} onChange is called when the user has changed */
export function startSignIn(onChange) {
    const change = (/** @type {string} */ authorization) => {
        setAuthorization(authorization);
        isSignedIn = authorization !== "";
        showUser();
        onChange();
    };
    find("#sign-in").addEventListener("click", () => (isSignedIn ? change("") : dialog.showModal()));
    find("main").addEventListener("click", ({ target }) => {
        if (target instanceof Element && target.matches(".sign-in")) dialog.showModal();
    });
    find("#login-close").addEventListener("click", () => dialog.close());
    dialog.addEventListener("close", () => {
        form.reset();
        find("#login-error").textContent = "";
    });
    onSubmit("#login form", async () => {
        const authorization = basicAuthorization(valueOf("#login-name"), valueOf("#login-password"));
        try {
            await request("GET", "user", authorization);
        } catch (error) {
            const isWrong = error instanceof Refusal && error.status === 401;
            find("#login-error").textContent = isWrong ? "The user or the password is wrong, or the user is disabled." : messageOf(error);
            return;
        }
        dialog.close();
        change(authorization);
    });
    showUser();
}
