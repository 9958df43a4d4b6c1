'use strict';
// The login form. The page defines `refresh`.

function showLogin(why) {
  user = null;
  $('who').hidden = true;
  $('login').hidden = false;
  const isPlain = location.protocol === 'http:' && !['localhost', '127.0.0.1', '[::1]'].includes(location.hostname);
  text($('login-note'), `${why} ${isPlain ? 'This connection is not encrypted: others on the way can read the password.' : ''}`.trim());
}

$('login').onsubmit = async (event) => {
  event.preventDefault();
  const { user: { value: name }, password } = $('login').elements;
  try {
    const { token } = await call('auth/authenticate', { name, password: password.value });
    user = { name, token };
  } catch (fault) {
    text($('login-note'), fault.message);
    return;
  }
  $('login').reset();
  refresh();
};

$('logout').onclick = () => {
  user = null;
  refresh();
};
