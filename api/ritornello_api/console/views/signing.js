// The form to sign in. The browser does not keep the token, but a cookie that no script can read.

import { html, useRef, useState } from "../vendor/preact.js";
import { signIn } from "../app/api.js";
import { Command, Failure } from "../app/parts.js";

export function SignIn() {
  const field = useRef();
  const [error, setError] = useState();
  const [isBusy, setBusy] = useState(false);
  const send = async (event) => {
    event.preventDefault();
    setBusy(true);
    setError();
    try {
      await signIn(field.current.value.trim());
    } catch (found) {
      setError(found);
      setBusy(false);
      field.current.select();
    }
  };
  return html`<form class="sign-in" onSubmit=${send}>
    <h1>Sign in</h1>
    <p>This cluster requires a token. Its scope decides what you can do: <b>read</b> shows everything, <b>call</b> also starts runs and sends them messages, <b>operate</b> also changes sessions, and <b>admin</b> also themes.</p>
    <label for="token">Token</label>
    <input id="token" ref=${field} type="password" required autofocus autocomplete="current-password"
      placeholder="rit_…" />
    ${error && html`<${Failure} error=${error} />`}
    <button class="primary" disabled=${isBusy}>Sign in</button>
    <details>
      <summary>I have no token</summary>
      <p>An administrator of the server creates one, and adds it to the server's token file:</p>
      <${Command} text="ritornello-server new-token --name console --scope operate" />
    </details>
  </form>`;
}
