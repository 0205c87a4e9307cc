import com.fasterxml.jackson.annotation.JsonAutoDetect.Visibility;
import com.fasterxml.jackson.annotation.PropertyAccessor;
import com.fasterxml.jackson.core.*;
import com.fasterxml.jackson.databind.*;
import com.fasterxml.jackson.databind.module.SimpleModule;
import java.io.*;
import java.net.Socket;
import java.nio.ByteBuffer;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.protocol.*;
import org.apache.kafka.common.requests.*;

/** Sends single requests to a broker on loopback, encoded by Kafka's own message classes. */
final class Connection implements Closeable {
    private static final int TIMEOUT_MS = 120_000;

    /** Converts messages from and to JSON, with the field names of Kafka's classes. */
    static final ObjectMapper JSON = new ObjectMapper()
            .enable(JsonParser.Feature.ALLOW_SINGLE_QUOTES, JsonParser.Feature.ALLOW_UNQUOTED_FIELD_NAMES)
            .setVisibility(PropertyAccessor.ALL, Visibility.NONE)
            .setVisibility(PropertyAccessor.FIELD, Visibility.ANY)
            .registerModule(new SimpleModule()
                    .addSerializer(Uuid.class, new JsonSerializer<Uuid>() {
                        @Override
                        public void serialize(Uuid id, JsonGenerator out, SerializerProvider provider) throws IOException {
                            out.writeString(id.toString());
                        }
                    })
                    .addDeserializer(Uuid.class, new JsonDeserializer<Uuid>() {
                        @Override
                        public Uuid deserialize(JsonParser in, DeserializationContext context) throws IOException {
                            return Uuid.fromString(in.getText());
                        }
                    }));

    private final int port;
    private Socket socket;
    private int correlationId;

    Connection(int port) {
        this.port = port;
    }

    static ApiMessage parse(ApiKeys api, String json) throws IOException {
        return JSON.readValue(json, api.messageType.newRequest().getClass());
    }

    ApiMessage send(ApiMessage request, int apiVersion) throws IOException {
        if (socket == null) {
            socket = new Socket("127.0.0.1", port);
            socket.setSoTimeout(TIMEOUT_MS);
            socket.setTcpNoDelay(true);
        }
        var api = ApiKeys.forId(request.apiKey());
        short version = (short) apiVersion;
        var header = new RequestHeader(api, version, "compare", ++correlationId);
        ByteBuffer body = RequestUtils.serialize(header.data(), header.headerVersion(), request, version);
        socket.getOutputStream().write(ByteBuffer.allocate(4 + body.remaining()).putInt(body.remaining()).put(body).array());
        var in = new DataInputStream(socket.getInputStream());
        var frame = ByteBuffer.allocate(in.readInt());
        in.readFully(frame.array());
        ResponseHeader.parse(frame, api.responseHeaderVersion(version));
        ApiMessage response = api.messageType.newResponse();
        response.read(new ByteBufferAccessor(frame), version);
        return response;
    }

    /** The next request reconnects. */
    @Override
    public void close() throws IOException {
        if (socket != null) socket.close();
        socket = null;
    }
}
