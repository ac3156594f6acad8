# shellcheck shell=sh
# Starts the user's shell as sshd would. Arguments: the command line, or an empty one; then the words that start the SSH tool.
# Its variables have a prefix, so that it changes none of the workload's.
cd 2>/dev/null || :
unset OLDPWD
hf_command=$1 hf_uid=$(id -u 2>/dev/null) hf_shell=
shift
[ -r /etc/passwd ] && while IFS=: read -r hf_name _ hf_id _ _ _ hf_listed; do
    [ "$hf_id" = "$hf_uid" ] || continue
    export USER="${USER:-$hf_name}" LOGNAME="${LOGNAME:-$hf_name}"
    hf_shell=$hf_listed
    break
done </etc/passwd
for SHELL in "$hf_shell" /bin/bash /bin/sh; do
    case $SHELL in */nologin | */false) continue ;; esac
    [ -x "$SHELL" ] && break
done
export SHELL HOLDFAST_PATH="$PATH"

case $hf_command in
'') ;;
'scp -'*)
    command -v scp >/dev/null || exec /bin/sh -c "\"\$@\" $hf_command" scp "$@"
    exec "$SHELL" -c "$hf_command"
    ;;
*) exec "$SHELL" -c "$hf_command" ;;
esac

# A login shell reads ~/.bashrc only through a profile.
hf_profile() { [ "${SHELL##*/}" != bash ] || [ -f .bash_profile ] || [ -f .bash_login ] || [ -f .profile ]; }
{ [ -s /etc/profile.d/00-holdfast.sh ] && hf_profile; } || case ${SHELL##*/} in
# Start a second shell after the profile, which may have reset PATH.
sh | ash | bash | dash | ksh | zsh)
    # shellcheck disable=SC2016 # The login shell expands it.
    exec "$SHELL" -l -c 'case :$PATH: in *:"$HOLDFAST_PATH":*) ;; *) PATH=$HOLDFAST_PATH:$PATH ;; esac; exec "$SHELL"'
    ;;
esac
exec "$SHELL" -l
